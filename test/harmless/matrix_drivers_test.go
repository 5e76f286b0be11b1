//go:build e2e

package harmless

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
)

const programsDir, python = "testdata/matrix", "/usr/bin/python3"

// jars are the Java libraries, in Debian's directory for them.
var jars = strings.Fields(`gson guava jakarta-annotation-api okhttp okio perfmark-api tomcat10-embed-core
	grpc-api grpc-context grpc-core grpc-netty grpc-stub netty-buffer netty-codec netty-codec-http netty-codec-http2
	netty-common netty-handler netty-handler-proxy netty-resolver netty-transport jctools-core`)

// requirePrograms skips the test unless "make deps" has run. It returns the path of curl.
func requirePrograms(t *testing.T) (curl string) {
	harness.Require(t, harness.NGINX, harness.HAProxy)
	needs.Programs(t, "node", python, "java", "javac", "setpriv")
	files := []string{programsDir + "/node_modules"}
	for _, module := range []string{"grpc", "httpx", "hypercorn"} {
		files = append(files, "/usr/lib/python3/dist-packages/"+module)
	}
	for _, file := range append(files, listJars()...) {
		if _, err := os.Stat(file); err != nil {
			t.Skipf(`%s is not installed; run "make deps"`, file)
		}
	}
	out, err := exec.Command("../../.ci/tool", "curl").Output()
	if err != nil {
		t.Skipf(`curl from conda-forge is not installed; run "make deps": %v`, err)
	}
	return strings.TrimSpace(string(out))
}

func listJars() (paths []string) {
	for _, name := range jars {
		paths = append(paths, "/usr/share/java/"+name+".jar")
	}
	return paths
}

// javaCommand compiles the Java programs on first use. Its options make the JVM start quickly.
func (m *matrix) javaCommand(t *testing.T) []string {
	classPath := strings.Join(append(listJars(), m.dir), ":")
	if !m.hasCompiledJava {
		sources, _ := filepath.Glob(programsDir + "/*.java")
		args := append([]string{"-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", classPath, "-d", m.dir}, sources...)
		if out, err := exec.Command("javac", args...).CombinedOutput(); err != nil {
			t.Fatalf("javac: %v\n%s", err, out)
		}
		m.hasCompiledJava = true
	}
	return []string{
		"java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData",
		"-Djava.net.preferIPv4Stack=true", "-Djava.io.tmpdir=" + m.dir, "-cp", classPath,
	}
}

// A driver is a process that runs all sessions of a language. It reads these lines:
//
//	open SESSION LIBRARY ADDRESS
//	call SESSION ID TARGET KEY BODY
//	close SESSION
//
// KEY is "-" for a stranger. Calls run at the same time, and each ends with the line "ID OUTCOME".
type driver struct {
	commands *os.File
	sessions atomic.Int64
	outcomes sync.Map // by ID; a channel with room for the outcome
}

func (m *matrix) startDriver(t *testing.T, program string) *driver {
	var args []string
	switch program {
	case "node":
		args = []string{"node", programsDir + "/client.js"}
	case "python":
		args = []string{python, programsDir + "/client.py"}
	case "java":
		args = append(m.javaCommand(t), "Client")
	default:
		return nil
	}
	fifo := filepath.Join(t.TempDir(), "commands")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}
	commands, err := os.OpenFile(fifo, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { commands.Close() })
	d := &driver{commands: commands}
	harness.Launch(t, harness.Command{
		Name: "client-" + program, Path: "/bin/sh", Args: slices.Concat([]string{"-c", `exec "$@" <"$0"`, fifo}, args, []string{retryConfig}),
		Net: m.cluster.DownstreamNS, Stdout: readLines(t, d.deliver), Quiet: true,
	})
	return d
}

func (d *driver) deliver(line string) {
	id, outcome, _ := strings.Cut(line, " ")
	if waiting, ok := d.outcomes.LoadAndDelete(id); ok {
		waiting.(chan string) <- outcome
	}
}

// tell sends a command. If the driver has died, its calls time out, in the controls too.
func (d *driver) tell(words ...any) {
	_ = d.commands.SetWriteDeadline(time.Now().Add(requestTimeout))
	fmt.Fprintln(d.commands, words...)
}

func (d *driver) open(library, address string) session {
	name := d.sessions.Add(1)
	d.tell("open", name, library, address)
	call := func(ctx context.Context, r *request) string {
		waiting := make(chan string, 1)
		d.outcomes.Store(r.id, waiting)
		d.tell("call", name, r.id, r.target, cmp.Or(r.key, "-"), r.body())
		select {
		case outcome := <-waiting:
			return outcome
		case <-ctx.Done():
			return failed + ctx.Err().Error()
		}
	}
	return newSession(call, func() { d.tell("close", name) })
}
