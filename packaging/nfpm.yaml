# The Debian and RPM packages. "make package" builds them from the staging directory STAGE, which
# packaging/package fills.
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
  understudy runs an application on two or more plain hosts, with one active
  node and hot standbys. The application can consist of a PostgreSQL database,
  folders of files and systemd services. When the active node fails, a standby
  takes over within seconds, with every acknowledged write.
  .
  Nothing runs until 'understudy cluster start' or 'join'.

contents:
  - {src: "${STAGE}", dst: /, type: tree, expand: true}
  - {src: packaging/logrotate.d/understudy, dst: /etc/logrotate.d/understudy, type: config|noreplace, file_info: {mode: 0644}}

scripts:
  postinstall: packaging/scripts/postinst
  preremove: packaging/scripts/prerm
  postremove: packaging/scripts/postrm

overrides:
  deb:
    # systemd-sysusers and systemd-tmpfiles are systemd's. A runner or a witness needs no
    # PostgreSQL. Consul may be linked with libc.
    depends: [libc6, "systemd (>= 252)", dbus, polkitd]
    recommends: [postgresql-15 | postgresql-17 | postgresql, logrotate, pgbackrest, restic]
  rpm:
    depends: [glibc, systemd, diffutils, dbus, polkit]
    recommends: [postgresql-server, logrotate]

deb:
  compression: gzip:4 # 3% larger than with the default of 9, in a quarter of the time
  triggers:
    # PostgreSQL may be installed later. The trigger then creates the directories of its user.
    interest_noawait: [/usr/lib/postgresql]

rpm:
  compression: zstd # a third of the processor time of gzip; lintian forbids it for the .deb
  summary: one active and several hot standbys of an application
  group: System Environment/Daemons
  buildhost: localhost
