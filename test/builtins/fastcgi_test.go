//go:build e2e

package builtins

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// nginx calls PHP-FPM on kept and on single-use connections, and passes its caller's Host on to itself.
func TestRequestsOfPHP(t *testing.T) {
	const fpm = "php-fpm8.2"
	needs.Programs(t, "nginx", fpm, "curl")
	s := newSandbox(t)
	for name, text := range map[string]string{
		"index.php": `<?php if (str_contains($_SERVER["REQUEST_URI"], "fail")) throw new Exception(); echo str_repeat("x", 100000);`,
		"fpm.conf":  "[global]\nerror_log = fpm.log\n[www]\nlisten = 127.0.0.1:9000\npm = static\npm.max_children = 2\n",
		"nginx.conf": `daemon off; user root; pid pid; events {}
			http { access_log off; upstream php { server 127.0.0.1:9000; keepalive 1; }
			server { listen 80; include /etc/nginx/fastcgi_params; fastcgi_param SCRIPT_FILENAME ` + s.dir + `/index.php;
			location /kept { fastcgi_pass php; fastcgi_keep_conn on; }
			location /once { fastcgi_pass 127.0.0.1:9000; }
			location /proxy { proxy_pass http://127.0.0.1/once; proxy_set_header Host $host; } } }`,
		"run": `trap 'kill $a $b; wait' EXIT
			` + fpm + ` -n -R -F -p . -y fpm.conf -d display_errors=0 -d log_errors=1 & a=$!
			nginx -p . -e nginx.log -c nginx.conf & b=$!
			until curl -sfo body 127.0.0.1/once/ready; do kill -0 $a $b || exit 1; done
			for path in kept/1 kept/fail kept/2 once/1 once/fail proxy/a; do
				curl -so body --resolve shop.test:80:127.0.0.1 shop.test/$path
				curl -so body --resolve blog.test:80:127.0.0.1 blog.test/$path -d a=b
			done`,
	} {
		must(t, os.WriteFile(filepath.Join(s.dir, name), []byte(text), 0o600))
	}
	module := startModule(t, loadRequests(t), "cgroup", s.cgroupID)
	s.run("sh", "run")
	var want []string
	for _, result := range []string{
		"/kept/{id} 200 ok", "/kept/fail 500 error", "/kept/{id} 200 ok",
		"/once/{id} 200 ok", "/once/fail 500 error", "/once/a 200 ok",
	} {
		want = append(want, "client GET "+result, "server GET "+result, "client POST "+result, "server POST "+result)
	}
	rows := func(protocol string) []row {
		return slices.DeleteFunc(where(module.rows(), "protocol", protocol), func(r row) bool { return r["route"] == "/once/ready" })
	}
	wait.Until(t, "all requests have their rows", func() bool { return len(rows("fastcgi")) >= len(want) })
	module.stop()
	wantRows(t, rows("fastcgi"), "side operation route http_status outcome", want...)
	wantDistinct(t, where(rows("http"), "route", "/once/a"), "side peer_host", "client -", "server -")
}
