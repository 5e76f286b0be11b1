#!/bin/bash
# Prepares the programs of package shop.
#
#   shop.sh install            install Gradle, Delve and the npm packages, if they are missing
#   shop.sh check              print which program is missing, and fail
#   shop.sh tree DIR           put the files of the shop's image in DIR
#   shop.sh workspace DIR UID  give a user the projects and their tools in DIR, and print the variables that select the tools.
#                              It mounts, so run it on the laptop.
set -euo pipefail

here=$(dirname "$(readlink -f "$0")")
packages=(gradle=9.3.1 delve=1.26.0)
version=$(echo "${packages[@]}" | cat - "$here/testdata/cart/package-lock.json" | sha256sum | cut -c-8)
tools=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/trivet/tools/shop-$version
jdbc=/usr/share/java/postgresql.jar
mariadb_jdbc=/usr/share/java/mariadb-java-client.jar

die() { echo "$*" >&2; exit 1; }

install_tools() {
	[[ ! -e $tools/.complete ]] || return 0
	command -v micromamba >/dev/null || die "cannot install Gradle and Delve: micromamba is not on PATH"
	echo "installing ${packages[*]}"
	rm -rf "$tools"
	# Gradle uses Debian's Java.
	micromamba create -y -q -p "$tools" --no-deps --override-channels -c conda-forge "${packages[@]}"
	cp "$here"/testdata/cart/package*.json "$tools"
	npm ci --prefix "$tools" --ignore-scripts --no-audit --no-fund --silent
	touch "$tools/.complete"
}

check() {
	local file
	for file in /usr/bin/{javac,jlink,jdb,node,npm,redis-server} /usr/lib/postgresql/*/bin/initdb \
		/usr/lib/python3/dist-packages/{debugpy,psycopg2,pymysql} /usr/sbin/mariadbd "$jdbc" "$mariadb_jdbc" "$tools/.complete"; do
		[[ -e $file ]] || die "$file is missing; run 'TRIVET_PROOF=1 make deps' and '$0 install'"
	done
}

tree() {
	local root=$1 jdk postgres
	jdk=$(dirname "$(readlink -f /usr/bin/javac)")
	postgres=$(printf '%s\n' /usr/lib/postgresql/*/bin | tail -n 1)
	mkdir -p "$root"/{app,usr/local/bin}
	CGO_ENABLED=0 go build -C "$here" -o "$root/app/checkout" ./checkout

	"$jdk/jlink" --add-modules java.management,java.naming,java.sql.rowset,jdk.httpserver --output "$root/opt/java"
	"$jdk/javac" -g -d "$root/app/orders" "$here/testdata/orders/src/main/java/Orders.java"
	cp "$jdbc" "$root/app/orders"

	cp -r "$here"/testdata/{cart,catalog} "$root/app"
	cp -r "$tools/node_modules" "$root/app/cart"
	cp -L --parents /usr/bin/{node,python3,redis-cli,redis-server} "$root"
	# Debian's Node loads some of its built-in modules from files.
	[[ ! -d /usr/share/nodejs ]] || cp -dR --parents /usr/share/nodejs "$root"
	cp -dR --parents "/usr/lib/$(basename "$(readlink -f /usr/bin/python3)")" /usr/lib/python3/dist-packages/{psycopg2,pymysql} "$root"
	rm -rf "$root"/usr/lib/python3.*/{config-*,test}

	cp -dR --parents "$postgres"/{initdb,postgres} "${postgres%/bin}"/lib/{dict_snowball,plpgsql}.so "$root"
	cp -dR --parents "/usr/share/postgresql/$(basename "${postgres%/bin}")" /usr/share/zoneinfo "$root"
	ln -s "$postgres"/{initdb,postgres} "$root/usr/local/bin"

	cp -r "$here/testdata/mixed" "$root/app"
	CGO_ENABLED=0 go build -C "$here" -ldflags='-s -w' -o "$root/app/mixed/checkout" ./mixed
	"$jdk/javac" "$root/app/mixed/Mixed.java"
	cp "$mariadb_jdbc" "$root/app/mixed"
	cp /usr/sbin/mariadbd "$root/usr/local/bin"
	cp -dR --parents /usr/share/mysql/{charsets,english} "$root"
	openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=shop -keyout - 2>/dev/null >"$root/app/tls.pem"
}

workspace() {
	local dir=$1 uid=$2
	cp -r "$here"/checkout "$here"/testdata/{cart,catalog,orders} "$dir"
	cp "$here"/../../../go.{mod,sum} "$dir/checkout"
	cp -r "$tools/node_modules" "$dir/cart"
	# Go's cache outlives the workspace, because filling it takes minutes.
	install -d -o "$uid" "$tools/go-cache"
	chown -R "$uid:$uid" "$dir"
	# The originals may be in a directory that only root can enter.
	mount --bind --mkdir "$tools" "$dir/.tools"
	mount --bind --mkdir -o ro "$(go env GOROOT)" "$dir/.go/root"
	mount --bind --mkdir -o ro "$(go env GOMODCACHE)" "$dir/.go/modules"
	cat <<-END
		PATH=$dir/.tools/bin:$dir/.go/root/bin:/usr/bin:/bin
		GOCACHE=$dir/.tools/go-cache
		GOMODCACHE=$dir/.go/modules
		GOFLAGS=$(go env GOFLAGS)
		GOPROXY=off
		CGO_ENABLED=0
		GRADLE_USER_HOME=$dir/.gradle
	END
}

case ${1:-} in
install) install_tools ;;
check | tree | workspace) "$@" ;;
*) sed -n '2,/^set /s/^# \?//p' "$0" >&2; exit 2 ;;
esac
