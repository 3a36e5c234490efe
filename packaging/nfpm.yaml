# The Debian and the RPM package, made by "make package" from the folder STAGE,
# which stands for / and which packaging/package fills.
name: understudy
version: ${VERSION}
version_schema: none
release: 1
arch: ${GOARCH}
section: admin
priority: optional
maintainer: understudy maintainers <maintainers@understudy.invalid>
license: Apache-2.0 and BUSL-1.1
description: |-
  one active and several hot standbys of an application
  understudy makes one active and several hot-standby copies of an
  application out of two or more plain hosts. The application is anything that
  consists of a PostgreSQL database, folders of files, and systemd services.
  When the active host dies, another one takes over within seconds, with
  every write that was acknowledged.
  .
  Nothing runs until 'understudy cluster start' or 'join'.

contents:
  - {src: "${STAGE}", dst: /, type: tree, expand: true}
  - {src: packaging/logrotate.d/understudy, dst: /etc/logrotate.d/understudy, type: config|noreplace}

scripts:
  postinstall: packaging/scripts/postinst
  preremove: packaging/scripts/prerm
  postremove: packaging/scripts/postrm

overrides:
  deb:
    # systemd-sysusers and systemd-tmpfiles are systemd's. A runner needs no
    # PostgreSQL. Consul may be linked with libc.
    depends: [libc6, "systemd (>= 252)", dbus, polkitd]
    recommends: [postgresql-15 | postgresql, logrotate]
  rpm:
    depends: [glibc, systemd, diffutils, dbus, polkit]
    recommends: [postgresql-server, logrotate]

deb:
  triggers:
    # PostgreSQL may be installed later; its user then gets its folders.
    interest_noawait: [/usr/lib/postgresql]

rpm:
  summary: one active and several hot standbys of an application
  group: System Environment/Daemons
  buildhost: localhost
