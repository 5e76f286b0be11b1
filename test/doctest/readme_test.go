//go:build e2e

package doctest_test

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/nonroot"
)

// TestREADMEOnOwnPrograms runs the README's commands through the real sudo, on a program that is edited in place.
func TestREADMEOnOwnPrograms(t *testing.T) {
	harness.Require(t, harness.Curl)
	needs.Programs(t, python, "sudo", "nsenter")
	t.Parallel()
	commands := listCommands(t, "## Use it on your own programs")
	if len(commands) != 6 {
		t.Fatalf("the README has other commands than this test knows: %q", commands)
	}
	start, top, catchBug, catchGood, expect, diff := commands[0], commands[1], commands[2], commands[3], commands[4], commands[5]

	u := &devUser{t: t, dir: newHome(t, harness.Binary(t), "testdata/service.py", "testdata/reloading.py"), net: netnstest.New(t)}
	u.allowSudo()
	u.run("mkdir project && cp *.py project && sudo install trivet /usr/local/bin && rm trivet", "")
	u.source = "PATH=/usr/local/bin:/usr/bin:/bin; cd project"
	api := u.serve(python + " reloading.py")
	u.serve(service + "127.0.0.1 3000 localhost:5000")
	u.load("localhost:3000")
	dev := u.launch(nonroot.Args(), "exec "+start)
	console := u.logIn(findLine(u.await(dev, "Press Ctrl-C"), "Console: "))

	u.run(top, "api fail")
	u.runOnce(catchBug, "/price/0")
	u.runOnce(catchGood, "Saved 10 requests")
	u.runOnce(console + "/requests/catch -d 'workload=api&namespace=default&route=/clicked&status=2xx'")
	u.runOnce("curl -sSf -X POST localhost:5000/clicked && curl -sSf localhost:5000/clicked")
	u.run(console+"/requests/har?q=clicked | tee ~/clicked.har", "repeats")
	if n := strings.Count(api.Stderr(), "wrote"); n != 1 {
		t.Errorf("api got the write %d times", n)
	}
	if n := strings.Count(api.Stderr(), "read /clicked"); n != 1 {
		t.Errorf("api got the caught read %d times", n)
	}
	u.runOnce("! "+expect, "now 500")

	u.runOnce(`sed -i 's/500, "broken"/200, "fixed"/; s/EUR/USD/' reloading.py`)
	u.runOnce(expect, "Passed")
	const named = `.currency was "EUR" before your change, and is "USD" now`
	u.runOnce("! "+diff, "the one from before your change", named, "<b>4 USD</b>", "10 of 10 requests failed")
	u.runOnce("! trivet replay ~/clicked.har --diff", "<b>4 USD</b>")
	u.runOnce("! trivet replay --diff", "GET /clicked", "<b>4 USD</b>") // the console has caught the last request
	u.runOnce(console + "/requests/replay -d to=api:5000 -d ref=$(trivet replay --list | awk '/price.0/ && !n++ { print $1 }')")
	u.runOnce("trivet replay --list | tail -n 1", "/price/0", " 200 ")

	// A second build agrees with the original, which has reloaded.
	u.serve("trivet run api -- " + python + " reloading.py")
	u.runOnce("! "+diff, named)
	u.runOnce("! trivet replay good.har --diff --baseline cluster", named)
	u.runOnce("trivet stop api")

	u.runOnce("sed -i s/USD/EUR/ reloading.py")
	u.runOnce(diff, "Passed: no difference in 10 requests")
	u.stop(dev, syscall.SIGINT)
	u.runOnce("echo has: $(ls -A).", "has: bug.har good.har reloading.py service.py.")
}

// listCommands returns the commands in a section of the README.
func listCommands(t *testing.T, heading string) (commands []string) {
	text, err := os.ReadFile(root + "README.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(text), heading)
	section, _, _ := strings.Cut(rest, "\n## ")
	for _, match := range regexp.MustCompile(`(?m)^\$ (.*)`).FindAllStringSubmatch(section, -1) {
		commands = append(commands, match[1])
	}
	return commands
}

// allowSudo gives the user an account that may use sudo, in a private copy of the system's directories.
func (u *devUser) allowSudo() {
	holder := u.launch([]string{"unshare", "--mount"}, fmt.Sprintf(`set -e
		for dir in /run /var/lib /usr/local/bin; do mount -t tmpfs -o mode=755 tmpfs $dir; done
		mkdir /run/etc /run/work
		mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
		echo "ann:x:%s:%[1]s::$HOME:/bin/bash" >>/etc/passwd
		rm -f /etc/sudoers
		printf '%%s\n' 'Defaults !fqdn, !pam_acct_mgmt, !syslog' 'ann ALL=(root) NOPASSWD: ALL' >/etc/sudoers
		chmod 440 /etc/sudoers
		echo ready
		exec sleep infinity`, nonroot.ID))
	u.await(holder, "ready")
	u.enter = []string{"nsenter", "--mount", "--target", fmt.Sprint(holder.PID())}
}

// logIn opens a link to the console, and returns a curl command that ends with the console's URL.
func (u *devUser) logIn(link string) string {
	u.t.Helper()
	prefix, _, _ := strings.Cut(findLine(u.runOnce("curl -sSfi -c ~/cookies "+link, "Logged in"), "Path="), ";")
	origin, _, _ := strings.Cut(link, "/login")
	return "curl -sS --fail-with-body -b ~/cookies " + origin + strings.TrimSuffix(prefix, "/")
}

// runOnce returns the output of a script, which must succeed at the first attempt and print each of wants.
func (u *devUser) runOnce(script string, wants ...string) string {
	u.t.Helper()
	p := u.launch(nonroot.Args(), script)
	code, err := p.Wait(harness.Deadline(u.t, devTimeout))
	u.t.Logf("$ %s\n%s", script, p.Stderr())
	for _, want := range append(wants, "") {
		if err != nil || code != 0 || !strings.Contains(p.Stderr(), want) {
			u.t.Fatalf("exit code %d (%v), want 0 and %q", code, err, want)
		}
	}
	return p.Stderr()
}
