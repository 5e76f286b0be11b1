#!/bin/bash
# Prepares the applications of the incident suite.
#
#   apps.sh install   install the programs that Debian lacks and fill the databases, unless that is done. Needs root.
#   apps.sh dir       print the directory that has them, or fail if there is none
set -euo pipefail
PATH=/usr/sbin:/usr/bin:$PATH

self=$(readlink -f "$0")
data=${self%/*}/testdata
version=$(cat "$self" "$data/package-lock.json" | sha256sum | cut -c-8)
apps=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/tools/incidents-$version

die() { echo "$*" >&2; exit 1; }

await() {
	local end=$((SECONDS + 120))
	until "$@" >/dev/null 2>&1; do
		((SECONDS < end)) || die "timed out: $*"
		sleep 0.3
	done
}

seed_wiki() {
	local page maintenance=/usr/share/mediawiki/maintenance
	mariadb-install-db --no-defaults --datadir="$apps/mariadb" --innodb-log-file-size=8M --skip-test-db
	mariadbd --no-defaults --datadir="$apps/mariadb" --innodb-log-file-size=8M --user=root --socket="$work/mariadb.sock" &
	await mariadb -S "$work/mariadb.sock" -e 'SELECT 1'
	mariadb -S "$work/mariadb.sock" -e "CREATE DATABASE wiki; GRANT ALL ON wiki.* TO wiki@'%' IDENTIFIED BY 'wiki'"
	export MW_CONFIG_FILE=$apps/LocalSettings.php
	php "$maintenance/install.php" --confpath "$apps" --dbserver 127.0.0.1 --dbname wiki --dbuser wiki --dbpass wiki \
		--server http://nginx --scriptpath '' --skins Vector --pass 'not a secret at all' Wiki admin
	mkdir "$work/pages"
	for page in $(<"$data/pages.txt"); do
		printf "'''%s''' is a city.\n== See also ==\n* [[Oslo]]\n* [[Lima]]\n" "$page" >"$work/pages/$page.txt"
	done
	php "$maintenance/importTextFiles.php" "$work"/pages/*
	php "$maintenance/runJobs.php"
	cat >>"$MW_CONFIG_FILE" <<-'END'
		$wgDBserver = 'mariadb';
		$wgMainCacheType = CACHE_MEMCACHED;
		$wgMemCachedServers = ['memcached:11211'];
		$wgArticlePath = '/wiki/$1';
		$wgCacheDirectory = '/tmp/cache';
		$wgPingback = false;
	END
	mariadb -S "$work/mariadb.sock" -e SHUTDOWN
	wait
}

seed_postgres() {
	local bin
	bin=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
	nobody() { setpriv --reuid nobody --regid nogroup --clear-groups "$bin/$1" -D "$work/postgres" "${@:2}"; }
	export PGHOST=127.0.0.1 PGUSER=postgres
	nobody initdb -U postgres -A trust -E UTF8 --no-locale --no-sync --wal-segsize 1
	echo 'host all all all trust' >>"$work/postgres/pg_hba.conf"
	printf '%s\n' "listen_addresses = '*'" "unix_socket_directories = ''" 'fsync = off' >>"$work/postgres/postgresql.conf"
	nobody pg_ctl start
	psql -v ON_ERROR_STOP=1 <<-'END'
		CREATE DATABASE redmine;
		CREATE DATABASE blog;
		\c blog
		CREATE TABLE authors (id serial PRIMARY KEY, name text);
		CREATE TABLE posts (id serial PRIMARY KEY, author_id int REFERENCES authors, title text, body text);
		CREATE TABLE comments (id serial PRIMARY KEY, post_id int REFERENCES posts, body text);
		INSERT INTO authors (name) SELECT 'Author ' || n FROM generate_series(1, 5) n;
		INSERT INTO posts (author_id, title, body) SELECT 1 + n % 5, 'Post ' || n, 'Text' FROM generate_series(1, 30) n;
	END

	# Bundler and Rails write to the application's directory.
	cp -r /usr/share/redmine "$apps/redmine"
	cd "$apps/redmine"
	rm Gemfile.lock instances config/database.yml
	mkdir -p instances/default/{config,log,tmp}
	printf 'gem "%s"\n' pg puma >Gemfile.local
	echo 'production: {adapter: postgresql, database: redmine}' >instances/default/config/database.yml
	export RAILS_ENV=production SECRET_KEY_BASE=test
	bundle install --local
	bundle exec rake db:migrate
	bundle exec ruby -r ./config/environment -e '
		Redmine::DefaultData::Loader.load("en")
		%w[website billing mobile infra].each do |name|
		  project = Project.create!(name: name, identifier: name)
		  8.times { |n| Issue.create!(project: project, tracker: Tracker.first, author: User.first, subject: "Task #{n}") }
		end'
	nobody pg_ctl stop
	mv "$work/postgres" "$apps"
	ln -s "$bin" "$apps/postgres-bin"
}

seed_mongodb() {
	mkdir "$apps/mongodb"
	"$apps/conda/bin/mongod" --dbpath "$apps/mongodb" --nounixsocket &
	cd "$apps"
	node -e '
		require("mongodb").MongoClient.connect("mongodb://127.0.0.1").then(async client => {
		  for (const name of ["orders", "customers"])
		    await client.db("store").collection(name).insertMany(Array.from({length: 30}, (_, n) => ({n})))
		  await client.close()
		})'
	kill $!
	wait
	rm -r mongodb/journal
}

# seed runs in its own network and PID namespaces, so that no server is reachable or outlives it.
seed() {
	ip link set lo up
	work=$(mktemp -d -p /tmp)
	trap 'rm -rf "$work"' EXIT
	chmod 1777 "$work"
	cd "$work"
	"seed_$1"
}

install_apps() {
	local part
	[[ ! -e $apps/.complete ]] || return 0
	command -v micromamba >/dev/null || die "cannot install Temporal and MongoDB: micromamba is not on PATH"
	echo "installing the applications of the incident suite"
	rm -rf "$apps"
	mkdir -p "$apps"
	micromamba create -y -q -p "$apps/conda" --override-channels -c conda-forge temporalio-cli=1.7.0 mongodb=8.3.7 etcd
	cp "$data"/package*.json "$apps"
	npm ci --prefix "$apps" --ignore-scripts --no-audit --no-fund --silent
	for part in wiki postgres mongodb; do
		unshare --net --pid --fork --mount-proc bash "$self" _seed $part >"$apps/$part.log" 2>&1 || die "cannot fill a database; see $apps/$part.log"
	done
	touch "$apps/.complete"
}

case ${1:-} in
install) install_apps ;;
dir) [[ -e $apps/.complete ]] && echo "$apps" || die "the applications are not installed; run 'TRIVET_PROOF=1 make deps'" ;;
_seed) seed "$2" ;;
*) sed -n '2,/^set /s/^# \?//p' "$self" >&2; exit 2 ;;
esac
