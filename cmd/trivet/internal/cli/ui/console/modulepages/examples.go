package modulepages

// An example is a ready-made query.
type example struct{ Title, SQL string }

// examples holds queries by the name of the built-in module that they read.
var examples = map[string][]example{
	"requests": {
		{"Failing requests", `SELECT workload, side, operation, coalesce(route, statement) AS target, status, sum(weight) AS requests
FROM requests WHERE outcome IN ('error', 'unanswered') GROUP BY 1, 2, 3, 4, 5 ORDER BY requests DESC LIMIT 50`},
		{"HTTP statuses from 400 up", `SELECT workload, operation, route, http_status, sum(weight) AS requests
FROM requests WHERE side = 'server' AND http_status >= 400 GROUP BY 1, 2, 3, 4 ORDER BY requests DESC LIMIT 50`},
		{"Slowest requests", `SELECT time, workload, side, operation, coalesce(route, statement) AS target, status, latency, trace_id
FROM requests WHERE latency IS NOT NULL ORDER BY latency DESC LIMIT 50`},
	},
	"dns-snoop": {{"Answers by name", `SELECT workload, name, rcode, count(*) AS answers
FROM dns_snoop WHERE rcode IS NOT NULL GROUP BY 1, 2, 3 ORDER BY answers DESC LIMIT 50`}},
	"exec-snoop": {{"Programs started most often", `SELECT workload, path, count(*) AS runs
FROM exec_snoop WHERE error IS NULL GROUP BY 1, 2 ORDER BY runs DESC LIMIT 50`}},
	"log-patterns": {{"Log lines by level", `SELECT workload, level, sum(lines) AS lines
FROM log_patterns GROUP BY 1, 2 ORDER BY lines DESC LIMIT 50`}},
	"open-snoop": {{"Files opened most often", `SELECT workload, path, error, count(*) AS opens
FROM open_snoop GROUP BY 1, 2, 3 ORDER BY opens DESC LIMIT 50`}},
	"tcp-connect": {{"Connections by destination", `SELECT workload, remote_ip, remote_port, error, count(*) AS connections
FROM tcp_connect GROUP BY 1, 2, 3, 4 ORDER BY connections DESC LIMIT 50`}},
	"tcp-retransmit": {{"Retransmissions by peer", `SELECT workload, remote_ip, remote_port, count(*) AS retransmissions
FROM tcp_retransmit GROUP BY 1, 2, 3 ORDER BY retransmissions DESC LIMIT 50`}},
}
