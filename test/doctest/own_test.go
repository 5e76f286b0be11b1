//go:build e2e

package doctest_test

import (
	"fmt"
	"slices"
	"syscall"
	"testing"

	"trivet/test/kit/dockertest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/nonroot"
)

const (
	python  = "/usr/bin/python3"
	service = python + " service.py "
)

func newProgrammer(t *testing.T) *devUser {
	harness.Require(t, harness.Curl)
	needs.Programs(t, python)
	t.Parallel()
	return &devUser{t: t, dir: newHome(t, harness.Binary(t), "testdata/service.py"), net: netnstest.New(t)}
}

func (u *devUser) startDev(prefix []string, args string) *harness.Process {
	u.t.Helper()
	dev := u.launch(prefix, "exec ./trivet dev "+args)
	u.await(dev, "Press Ctrl-C")
	u.source = "PATH=$PWD:$PATH"
	return dev
}

// serve starts a command that runs service.py.
func (u *devUser) serve(command string) *harness.Process {
	u.t.Helper()
	p := u.launch(nonroot.Args(), "exec "+command)
	u.await(p, "serving")
	return p
}

// load sends requests on one connection for as long as that lasts. A third of them fail.
func (u *devUser) load(address string) {
	u.launch(nonroot.Args(), "exec curl -s --rate 20/s $(printf 'http://"+address+"/price/[0-2] %.0s' {1..3000})")
}

// checkFix goes from a failure of the workload api on localhost:5000 to a verified fix.
func (u *devUser) checkFix() {
	u.t.Helper()
	u.run("trivet catch api --for 1m --save bug.har", "/price/0")
	u.run("trivet catch api --for 1m --status 2xx --count 4 --save good.har", "--diff")
	u.run(`grep -c '"repeats": \[\]' good.har`, "4")
	u.run("trivet replay good.har --diff", "before your change")
	u.run("! trivet replay bug.har --expect 2xx", "The replay went to api itself")
	u.run("trivet run api --network proxy -- true", "shares localhost with api")
	u.run("! trivet intercept api -p 5000", "localhost:5000 is api itself")
	u.serve("trivet run api -- env FIXED=1 " + service + "127.0.0.1 5000")
	u.run("trivet replay bug.har --expect 2xx", "fixed")
	u.run("trivet replay good.har --diff --baseline cluster", "Comparing your build with pod")
	u.run("! trivet replay bug.har --diff", "status was 500 before your change")
	u.run("trivet stop api", "")
}

// intercept leads the requests with a key to a fixed build, and sends the suggested one.
func (u *devUser) intercept() {
	u.t.Helper()
	p := u.serve("trivet intercept api -p 5001:5000 --key fix -- env FIXED=1 " + service + "127.0.0.1 5001")
	u.run(findLine(u.await(p, "try: "), "try: ")+"price/0", "fixed")
}

func TestOwnPrograms(t *testing.T) {
	u := newProgrammer(t)
	u.serve(service + "0.0.0.0 3000 localhost:5000")
	dev := u.startDev(sudo, "web=3000 api=5000")
	u.await(dev, "api: waiting for a program to listen on port 5000")
	u.run("trivet list | grep api", "0/1")
	u.run("cd / && trivet dev kill server-1 --no-restart", "killed server-1")

	api := u.serve(service + "127.0.0.1 5000")
	u.run("trivet list | grep api", "1/1")
	u.run(fmt.Sprint("kill -STOP -", api.PID(), "; ! curl -s --max-time 0.1 localhost:5000/"), "")
	u.run("trivet top && trivet top api | grep accepting", "api-0 is not accepting connections, and has 1 waiting")
	u.run(fmt.Sprint("kill -CONT -", api.PID()), "")
	u.stop(api, syscall.SIGTERM)
	u.run("trivet list | grep api", "0/1")
	u.serve("trivet run api -- " + service + "127.0.0.1 5000") // it must leave the port to the program
	u.serve(service + "127.0.0.1 5000")
	u.run("trivet stop api", "")
	u.run("trivet list | grep api", "1/1")
	u.load("localhost:3000")
	u.run("trivet top >top; cat top; ! grep -E 'localhost|curl|web fails' top", "api fails")
	u.checkFix()
	u.intercept()
	// The program listens only for IPv4, so a caller of localhost is refused first, as without the intercept.
	u.run("curl -s 'http://[::1]:5000/'; test $? = 7", "")
	u.run("curl -sS -H 'trivet: fix' localhost:5000/price/0", "fixed")

	u.run("cd "+stateDir+" && test ! -e server-1.pid && rm -f server-1.down", "")
	u.run("test -e "+stateDir+"/server-1.pid", "")
	u.stop(dev, syscall.SIGKILL)
	u.run("curl -sS -H 'trivet: fix' localhost:5000/price/0", "broken")
	// The cluster ends too, and leaves nothing that keeps the user from starting it.
	u.run("{ readlink "+stateDir+"/root; echo "+stateDir+"; } >dirs && ! grep -qsf dirs /proc/[0-9]*/cmdline", "")
	u.startDev(nonroot.Args(), "api=5000")
	u.run("trivet list | grep api", "1/1")
}

func TestOwnProgramsWithoutRoot(t *testing.T) {
	u := newProgrammer(t)
	u.run("! ./trivet dev --docker", "run: sudo ./trivet dev --docker")
	u.serve("env EDITOR=ed " + service + "127.0.0.1 5000")
	dev := u.startDev(nonroot.Args(), "api=5000 --servers 1")
	u.await(dev, "sudo ./trivet dev 'api=5000'")
	u.run("curl -sS localhost:15000/", "price")
	u.load("localhost:15000") // this connection is older than the catches
	u.checkFix()
	u.intercept()
	u.run("EDITOR=vi trivet run api -- true", "withheld: EDITOR")
	u.run("EDITOR=ed trivet run api -- printenv EDITOR >out 2>&1 && grep -x ed out && ! grep EDITOR out", "")
	u.stop(dev, syscall.SIGINT)
	u.run("! trivet list", "trivet dev is not running")
	u.run("source "+stateDir+"/env; ! trivet list", "'trivet dev' is no longer running")
}

func TestOwnContainers(t *testing.T) {
	u := newProgrammer(t)
	engine := dockertest.Start(t, u.dir)
	u.enter = engine.Enter()
	netnstest.Open(t, engine.NetPath()).SetUp(t, "lo", true)
	// Sessions copy the volume /app, so the large binary moves out of it.
	u.run("mkdir /tmp/bin && mv trivet /tmp/bin && ln -s /tmp/bin/trivet", "")
	start := func(name, script string, flags ...string) {
		engine.Run(t, slices.Concat([]string{
			"run", "--detach", "--name", name, "--volume", u.dir + ":/app", "--workdir", "/app",
			"--label", "com.docker.compose.project=myapp", "--label", "com.docker.compose.service=" + name,
		}, flags, dockertest.RunArgs("sh", "-c", script))...)
	}
	// api binds only its own address. web declares no port, and opens one after the node has found it.
	start("api", service+"$(hostname -i) 5000", "--publish", "5000:5000")
	start("web", "until [ -e go ]; do sleep 0.1; done; "+service+"0.0.0.0 3000 api:5000", "--link", "api",
		"--health-cmd", "curl -s localhost:3000/health && echo >>checks", "--health-interval", "300ms")
	start("aa-cache", "sleep 1000", "--expose", "6379")
	dev := u.startDev(sudo, "--docker --servers 1")
	u.await(dev, "found myapp: aa-cache, api, web")
	u.await(dev, "trivet catch api")
	u.run("touch go; trivet list | grep web", "3000")
	catch := u.launch(nonroot.Args(), "exec trivet catch web --status 2xx")
	u.await(catch, "Waiting for requests")
	u.run("rm -f checks", "")
	u.run("test $(wc -l <checks) -ge 2", "")
	u.load(engine.Run(t, "exec", "web", "hostname", "-i") + ":3000")
	u.await(catch, "GET /price/") // and not a health check
	u.run("trivet top", "api fails")
	u.run("trivet catch web --for 1m", "/price/0")
	u.run("trivet run web -- test -e /app/service.py", "")
	u.checkFix()
	u.intercept()
	u.launch(nonroot.Args(), "exec trivet connect api 6000:5000")
	u.run("curl -sS localhost:6000/price/0", "broken")

	// A replay waits for a container that is being rebuilt, and needs no published port.
	u.run("trivet stop api", "")
	engine.Run(t, "rm", "--force", "api")
	replay := u.launch(nonroot.Args(), "exec trivet replay bug.har --expect 2xx")
	start("api", service+"0.0.0.0 5000", "--env", "FIXED=1")
	u.await(replay, "Passed")
	u.run("trivet replay good.har --diff", "no difference in 4 requests")
}
