//go:build e2e

package incidents

import (
	_ "embed"
	"fmt"
	"slices"
	"strconv"
	"testing"
)

//go:embed testdata/autoscaler.yaml
var autoscalerManifest string

// oddSystems are healthy, but have long waits, short-lived pods or changing traffic.
var oddSystems = []application{
	{
		name: "queue", // Celery waits in Redis's BRPOP, first with a backlog and then without
		workloads: []workload{
			{Name: "redis", Port: 6379, Replicas: 1, Script: `exec redis-server --protected-mode no --save ''`},
			{Name: "web", Port: 8000, Replicas: 1, Script: waitFor("redis", 6379) + `
				exec gunicorn --bind :8000 --threads 4 --chdir /programs mail:web`},
			{Name: "worker", Replicas: 1, Script: waitFor("redis", 6379) + `
				cd /programs
				exec /usr/bin/setpriv --reuid nobody --regid nogroup --clear-groups /usr/bin/python3 -m celery --quiet -A mail worker --pool solo`},
			{Name: "newsletter", Replicas: 1, Script: waitFor("redis", 6379) + `
				exec /usr/bin/python3 /programs/mail.py`},
		},
		load:    client("load", 1, 2, append(slices.Repeat([]string{"200 http://web:8000/outbox"}, 4), "202 http://web:8000/outbox {}")...),
		workers: []string{"worker"},
		changes: []step{steps(backlog(true), scale("newsletter", 0)), backlog(false), backlog(false), backlog(false), scale("newsletter", 1)},
	},
	{
		name: "pooler", // PgBouncer is a sidecar, and a worker waits on PostgreSQL's LISTEN
		workloads: []workload{
			{Name: "graphql", Port: 5000, Replicas: 1, Script: postgraphile("127.0.0.1:6432"), Sidecar: `
				printf '%s\n' [databases] 'blog = host=postgres user=postgres' [pgbouncer] listen_addr=127.0.0.1 unix_socket_dir= \
					auth_type=any pool_mode=session >/tmp/pgbouncer.ini
				exec pgbouncer -u nobody /tmp/pgbouncer.ini`},
			{Name: "moderator", Replicas: 1, Script: waitFor("postgres", 5432) + `
				exec /usr/bin/python3 /programs/moderator.py`},
			postgres,
		},
		load:    blogLoad,
		workers: []string{"moderator"},
	},
	{
		name: "chat", // long polls through nginx end at once while somebody talks, and otherwise at a timeout
		workloads: []workload{
			nginx(`proxy_pass http://chat:3000;`),
			{Name: "chat", Port: 3000, Replicas: 1, Script: `exec node /programs/chat.mjs serve`},
			{Name: "readers", Replicas: 1, Script: waitFor("nginx", 80) + `
				exec node /programs/chat.mjs read`},
			client("talker", 1, 2, `201 http://nginx/messages "hello"`),
		},
		load:    client("load", 1, 1, "200 http://nginx/"),
		workers: []string{"readers"},
		changes: []step{scale("talker", 0), pause, scale("talker", 1)},
	},
	{
		name: "watch", // a controller waits on a watch of etcd
		workloads: []workload{
			etcd,
			{Name: "controller", Replicas: 1, Script: waitFor("etcd", 2379) + `
				export ETCDCTL_ENDPOINTS=etcd:2379
				/apps/conda/bin/etcdctl watch config -w json | while read -r _; do echo ok 0s; done`},
		},
		load: client("load", 1, 1, append(
			each("200 grpc://etcd:2379/etcdserverpb.KV/Range %s", count(20)...), "200 grpc://etcd:2379/etcdserverpb.KV/Put config")...),
		workers: []string{"controller"},
	},
	{
		name: "cron", // each minute, a new pod makes a backup and a slow report
		workloads: []workload{
			{Name: "graphql", Port: 5000, Replicas: 1, Script: postgraphile("postgres")},
			{Name: "report", Schedule: "* * * * *", Script: waitFor("postgres", 5432) + `
				export PGHOST=postgres PGUSER=postgres PGDATABASE=blog
				/apps/postgres-bin/pg_dump >/tmp/backup.sql
				/apps/postgres-bin/psql -o /tmp/report -c 'VACUUM ANALYZE comments' -c 'SELECT count(*) FROM comments, pg_sleep(4)'
				echo ok "${SECONDS}s"`},
			postgres,
		},
		load:    blogLoad,
		workers: []string{"report"},
	},
	{
		name:      "rollout", // all pods are replaced every three minutes
		workloads: []workload{nginx(`proxy_pass http://httpbin:8000;`), drainingHTTPBin(2)},
		load:      client("load", 1, 3, each("200 http://nginx/%s", "get", "headers", "uuid", "delay/1")...),
		changes:   []step{steps(kubectl("rollout", "restart", "deploy/httpbin"), rolledOut("httpbin")), pause},
	},
	{
		// A HorizontalPodAutoscaler follows the requests in progress. The cluster has no metrics
		// server, so nginx itself reports their number through the API for external metrics.
		name: "autoscaler",
		workloads: []workload{
			{Name: "nginx", Port: 80, Replicas: 1, Manifest: autoscalerManifest, Script: `
				openssl req -config /dev/null -x509 -newkey rsa:2048 -nodes -subj /CN=metrics -keyout /tmp/tls.key -out /tmp/tls.crt
				exec nginx -c /programs/autoscaler.conf`},
			drainingHTTPBin(1),
			client("rush", 0, 4, "200 http://nginx/delay/2"),
		},
		load: client("load", 1, 2, each("200 http://nginx/%s", "get", "headers", "uuid", "anything", "ip", "delay/2")...),
		changes: []step{
			steps(scale("rush", 1), scaledTo("httpbin", 3)),
			steps(answeredWell("rush"), scale("rush", 0), scaledTo("httpbin", 1)),
		},
	},
}

func drainingHTTPBin(replicas int) workload {
	return workload{Name: "httpbin", Port: 8000, Replicas: replicas, Drains: true, Script: `
		exec gunicorn --bind :8000 --threads 16 --preload httpbin:app`}
}

// pause is the change that leaves everything as it is.
func pause(*testing.T, namespace) {}

// backlog checks whether jobs wait in Celery's queue.
func backlog(want bool) step {
	return func(t *testing.T, ns namespace) {
		const few = 5
		jobs, err := strconv.Atoi(ns.kubectl(t, "exec", "deploy/redis", "--", "redis-cli", "LLEN", "celery"))
		must(t, err)
		if got := jobs > few; got != want {
			t.Errorf("%d jobs wait: backlog = %t, want %t", jobs, got, want)
		}
	}
}

// scaledTo waits until the autoscaler has given a workload so many ready pods.
func scaledTo(workload string, replicas int) step {
	return kubectl("wait", "deploy/"+workload, "--for", fmt.Sprint("jsonpath={.status.readyReplicas}=", replicas), waitFlag)
}

// answeredWell checks a client's results since the last change, before they are deleted with its pod.
func answeredWell(client string) step {
	return func(t *testing.T, ns namespace) { ns.checkAnswers(t, client, changeInterval) }
}
