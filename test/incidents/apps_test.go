//go:build e2e

package incidents

import (
	_ "embed"
	"fmt"
	"slices"
	"strconv"
	"strings"
)

// An application has a namespace of the same name.
type application struct {
	name      string
	workloads []workload
	// load is the steady traffic. It starts when the workloads are ready.
	load workload
	// workers names the other workloads that print their results as the load does.
	workers []string
	// changes are made in turn, again and again, during the healthy phase.
	changes []step
}

// A workload is a Deployment, and a Service if it has a port. See testdata/namespace.yaml.tmpl.
type workload struct {
	Name     string
	Port     int
	Replicas int
	// Script runs in a container that has this machine's /usr, in /apps what apps.sh installs,
	// and in /programs those of testdata.
	Script string
	// CPU is the request and Memory the limit, if they are not the default.
	CPU, Memory string
	// Beside names a workload whose node this one must share.
	Beside string
	// Sidecar is the script of a second container.
	Sidecar string
	// Drains makes a pod serve until its Service has dropped it, and lets it finish its requests.
	Drains bool
	// Schedule makes the workload a CronJob.
	Schedule string
	// Manifest has further objects.
	Manifest string
}

//go:embed testdata/pages.txt
var wikiPages string

// A workload without replicas belongs to a fault.
var applications = []application{
	{
		name: "wiki", // MediaWiki, in PHP
		workloads: []workload{
			nginx(`include /host/nginx/fastcgi_params;
				fastcgi_param SCRIPT_FILENAME /usr/share/mediawiki/index.php;
				fastcgi_param SCRIPT_NAME /index.php;
				fastcgi_pass mediawiki:9000;`),
			{Name: "mediawiki", Port: 9000, Replicas: 3, Script: `
				install -m 644 /apps/LocalSettings.php /tmp
				printf '%s\n' [global] error_log=/dev/stderr [www] user=nobody listen=9000 pm=static pm.max_children=4 \
					'env[MW_CONFIG_FILE]=/tmp/LocalSettings.php' >/tmp/fpm.conf
				ln -sfn /host/php /etc/php
				exec php-fpm8.2 -F -y /tmp/fpm.conf`},
			{Name: "mariadb", Port: 3306, Replicas: 1, Script: `
				cp -r /apps/mariadb /tmp
				exec mariadbd --no-defaults --datadir=/tmp/mariadb --innodb-log-file-size=8M --user=root --socket=/tmp/mysql.sock --skip-name-resolve`},
			{Name: "memcached", Port: 11211, Replicas: 1, Script: `exec memcached -u nobody`},
		},
		load: client("load", 1, 2, slices.Concat(
			each("200 http://nginx/wiki/%s", strings.Fields(wikiPages)...),
			each("404 http://nginx/wiki/%s", "Atlantis", "El_Dorado"),
			each("200 http://nginx/index.php?title=%s&action=history", "Oslo", "Lima"),
			each("200 http://nginx/wiki/Special:Search?search=%s", "harbour"),
		)...),
	},
	{
		name: "redmine", // in Ruby
		workloads: []workload{
			nginx(`proxy_pass http://redmine:3000;`),
			{Name: "redmine", Port: 3000, Replicas: 1, Script: waitFor("postgres", 5432) + `
				cp -r /apps/redmine /tmp && cd /tmp/redmine
				export RAILS_ENV=production SECRET_KEY_BASE=test PGHOST=postgres PGUSER=postgres LANG=C.UTF-8
				exec bundle exec puma --threads 5:5 --port 3000`},
			postgres,
			{Name: "migration", Script: `
				{ echo 'BEGIN; LOCK TABLE issues;'; sleep 300; } | /apps/postgres-bin/psql -h postgres -U postgres redmine`},
			{Name: "reports", CPU: "800m", Beside: "redmine", Script: `
				for _ in 1 2; do taskset -c 0 timeout 120 sha256sum /dev/zero & done
				exec sleep 3600`},
		},
		load: client("load", 1, 1, slices.Concat(
			each("200 http://nginx/issues/%s", count(12)...),
			each("200 http://nginx/projects/%s", "website", "billing", "mobile", "infra"),
			each("200 http://nginx/projects/%s/issues.json", "website", "billing", "mobile", "infra"),
			[]string{"200 http://nginx/", "200 http://nginx/projects", "404 http://nginx/issues/999"},
		)...),
	},
	{
		name: "httpbin", // in Python
		workloads: []workload{
			nginx(`proxy_pass http://httpbin:8000; proxy_read_timeout 11s;`),
			{Name: "httpbin", Port: 8000, Replicas: 1, Script: `exec gunicorn --bind :8000 --workers 8 --preload httpbin:app`},
			client("batch", 0, 10, "200 http://nginx/delay/1"),
			client("export", 0, 0.4, "200 http://nginx/drip?delay=13&numbytes=1&duration=0"),
		},
		load: client("load", 1, 2, slices.Concat(
			each("200 http://nginx/%s", "get", "headers", "uuid", "delay/1", "drip?delay=0&numbytes=1&duration=0"),
			each("200 http://nginx/anything/%s", "red", "green", "blue"),
			[]string{`200 http://nginx/post {"n":1}`, "404 http://nginx/favicon.ico"},
		)...),
	},
	{
		name: "blog", // PostGraphile, in JavaScript
		workloads: []workload{
			{Name: "graphql", Port: 5000, Replicas: 1, Memory: "200Mi", Script: postgraphile("postgres")},
			postgres,
		},
		load: blogLoad,
	},
	{
		name: "store", // mongo-express, in JavaScript
		workloads: []workload{
			{Name: "mongo-express", Port: 8081, Replicas: 1, Script: waitFor("mongodb", 27017) + `
				cd /apps/node_modules/mongo-express
				NODE_ENV=production VCAP_APP_HOST=0.0.0.0 ME_CONFIG_BASICAUTH_USERNAME= ME_CONFIG_MONGODB_URL=mongodb://mongodb/store exec node app.js`},
			{Name: "mongodb", Port: 27017, Replicas: 1, Script: `
				cp -r /apps/mongodb /tmp
				exec /apps/conda/bin/mongod --dbpath /tmp/mongodb --bind_ip_all --quiet --setParameter diagnosticDataCollectionEnabled=false`},
		},
		load: client("load", 1, 1, each("200 http://mongo-express:8081/db/store/%s", "orders", "orders?skip=10", "customers", "")...),
	},
	{
		name: "temporal", // in Go; its own workers make long polls
		workloads: []workload{
			{Name: "temporal", Port: 7243, Replicas: 1, Script: `
				exec /apps/conda/bin/temporal server start-dev --headless --ip 0.0.0.0 --http-port 7243 --db-filename /tmp/temporal.db`},
		},
		load: client("load", 1, 2, slices.Concat(
			each("200 http://temporal:7243/api/v1/namespaces%s", "", "/default", "/default/workflows", "/default/schedules"),
			each("404 http://temporal:7243/api/v1/namespaces/default/workflows/%s", "order-1"),
		)...),
	},
	{
		name: "etcd", // in Go, with gRPC
		workloads: []workload{
			{Name: "proxy", Port: 2379, Replicas: 1, Script: waitFor("etcd", 2379) + `
				exec /apps/conda/bin/etcd grpc-proxy start --endpoints etcd:2379 --listen-addr 0.0.0.0:2379 --data-dir /tmp/proxy`},
			etcd,
		},
		load: client("load", 1, 2, each("200 grpc://proxy:2379/etcdserverpb.KV/%s", "Range a", "Range b", "Range c", "Put a")...),
	},
}

var postgres = workload{Name: "postgres", Port: 5432, Replicas: 1, Script: `
	cp -a /apps/postgres /tmp
	exec /usr/bin/setpriv --reuid nobody --regid nogroup --clear-groups "$(readlink /apps/postgres-bin)/postgres" -D /tmp/postgres`}

var etcd = workload{Name: "etcd", Port: 2379, Replicas: 1, Script: `
	exec /apps/conda/bin/etcd --data-dir /tmp/etcd --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://etcd:2379`}

var blogLoad = client("load", 1, 2, slices.Concat(
	each(`200 http://graphql:5000/graphql {"query":"{postById(id:%s){title body authorByAuthorId{name}}}"}`, count(4)...),
	each(`200 http://graphql:5000/graphql {"query":"%s"}`,
		"{allPosts(first:20){nodes{id title}}}", "mutation{createComment(input:{comment:{postId:1}}){comment{id}}}"),
)...)

// postgraphile returns a script that serves the blog whose database is at host.
func postgraphile(host string) string {
	return waitFor("postgres", 5432) + `
		exec node /apps/node_modules/postgraphile/cli.js --connection postgres://postgres@` + host + `/blog --host 0.0.0.0 --disable-query-log`
}

// waitFor returns a line of a script that waits until a Service accepts connections.
func waitFor(service string, port int) string {
	return fmt.Sprintf("until true 2>/dev/null </dev/tcp/%s/%d; do sleep 1; done", service, port)
}

// nginx returns a front proxy with the given directives for all paths.
func nginx(directives string) workload {
	return workload{Name: "nginx", Port: 80, Replicas: 1, Script: fmt.Sprintf(`
		echo 'daemon off; events {} http { access_log /dev/stdout; server { location / { %s } } }' >/tmp/nginx.conf
		exec nginx -c /tmp/nginx.conf`, directives)}
}

// client returns a workload that runs the command in ./load.
func client(name string, replicas int, rate float64, requests ...string) workload {
	return workload{Name: name, Replicas: replicas, Script: fmt.Sprintf("exec /load/load %g '%s'", rate, strings.Join(requests, "' '"))}
}

func each(format string, values ...string) []string {
	var all []string
	for _, value := range values {
		all = append(all, fmt.Sprintf(format, value))
	}
	return all
}

// count returns the numbers from 1 to n.
func count(n int) []string {
	var all []string
	for i := range n {
		all = append(all, strconv.Itoa(i+1))
	}
	return all
}
