# Upgrades the result of trixie.sh to Debian 13, once for all machines. It keeps PostgreSQL 15.
export DEBIAN_FRONTEND=noninteractive
# The image has no database, so Debian would create one of 17.
echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/lab.conf
sed --in-place s/bookworm/trixie/ /etc/apt/sources.list
apt-get full-upgrade --yes --option Dpkg::Options::=--force-confold
rm /etc/postgresql-common/createcluster.d/lab.conf
