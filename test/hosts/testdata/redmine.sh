# Prepares the image for docs/tutorial.md, because the machines have no network. Redmine's own
# packages wait in apt's cache for the tutorial to install them. Their many dependencies are
# installed here, once for all machines.
export DEBIAN_FRONTEND=noninteractive
install='apt-get install --yes --no-install-recommends --option Dpkg::Options::=--force-unsafe-io'
wanted='redmine redmine-pgsql dbconfig-pgsql ruby-webrick'

apt-get update
dependencies=$($install --simulate $wanted | awk '$1 == "Inst" && $2 !~ /^(redmine|dbconfig-pgsql)/ { print $2 }')
$install $dependencies
apt-get clean
$install --download-only $wanted
$install --download-only dbconfig-no-thanks
