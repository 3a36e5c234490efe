# Prepares a Debian 12 image for docs/guides/upgrade.md, because the machines have no network. The
# package lists and the packages of Debian 13 wait in apt's cache.
export DEBIAN_FRONTEND=noninteractive
echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/lab

# A server has no tools to build understudy, and each would have to be upgraded.
apt-get purge --yes --autoremove binutils debootstrap gcc git libc6-dev make systemd-container
# The sort order of this locale comes from the C library.
echo 'en_US.UTF-8 UTF-8' >>/etc/locale.gen
locale-gen

cp /etc/apt/sources.list /tmp/
sed --in-place s/bookworm/trixie/ /etc/apt/sources.list
apt-get update --no-list-cleanup
apt-get full-upgrade --yes --download-only
apt-get install --yes --download-only postgresql-17
mv /tmp/sources.list /etc/apt/
