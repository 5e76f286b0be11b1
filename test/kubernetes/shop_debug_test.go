//go:build e2e

package kubernetes

import (
	"bufio"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-dap"
	"github.com/gorilla/websocket"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/shop"
	"trivet/test/kit/wait"
)

// loadRecipe returns the code block of a guide that contains text.
func loadRecipe(t *testing.T, guide, text string) string {
	t.Helper()
	page, err := os.ReadFile("../../docs/guides/" + guide)
	must(t, err)
	for _, block := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(block[1], text) {
			return block[1]
		}
	}
	t.Fatalf("%s has no block with %q", guide, text)
	return ""
}

// startSession starts the guide's session for a service, in the directory of its project.
func (s *shopTest) startSession(t *testing.T, service string) {
	t.Helper()
	command, _, _ := strings.Cut(strings.TrimPrefix(loadRecipe(t, "ide.md", "--detach"), "$ "), "\n")
	// The shop's callers mark a developer's requests with a header of their own.
	s.run(t, service, strings.ReplaceAll(command, "checkout", service)+" -H 'x-dev: alice'")
	t.Cleanup(func() { s.run(t, service, "trivet stop") })
}

// A debugSession is what VS Code knows after F5.
type debugSession struct {
	*shopTest
	service string
	// config is the launch configuration, as editors/vscode has rewritten it.
	config map[string]any
	// file and line locate the breakpoint.
	file string
	line int
}

// startDebugging starts a session. source is the file with the breakpoint, relative to the service's project.
func (s *shopTest) startDebugging(t *testing.T, service, source string) *debugSession {
	t.Helper()
	s.startSession(t, service)
	folder := filepath.Join(s.alice.home, service)
	d := &debugSession{shopTest: s, service: service, file: filepath.Join(folder, source)}
	text, err := os.ReadFile(d.file)
	must(t, err)
	before, _, _ := strings.Cut(string(text), " breakpoint\n")
	d.line = 1 + strings.Count(before, "\n")
	return d
}

// configure passes a launch configuration through the extension's code.
func (d *debugSession) configure(t *testing.T, config map[string]any) {
	t.Helper()
	config["request"], config["cwd"] = "launch", filepath.Dir(d.file)
	text, err := json.Marshal(config)
	must(t, err)
	const script = `const [, config, trivet, workload] = process.argv;
		console.log(JSON.stringify(require("../../editors/vscode/launch.js").wrap(JSON.parse(config), trivet, [workload])))`
	text, err = exec.CommandContext(t.Context(), "node", "-e", script, string(text), "trivet", d.service).Output()
	must(t, err)
	must(t, json.Unmarshal(text, &d.config))
}

// joinArgs returns a list of arguments in the configuration, which must not need quotes.
func (d *debugSession) joinArgs(key string) string {
	return strings.Trim(fmt.Sprint(d.config[key]), "[]")
}

// breakpointPath is the path of the request at which a debugger must stop.
const breakpointPath = "/order/7"

// checkBreakpoint sends a request through the ingress. inspect waits for the breakpoint and
// returns the variable "path".
func (d *debugSession) checkBreakpoint(t *testing.T, inspect func() string, resume func()) {
	t.Helper()
	call := d.HTTP(shop.Request{Service: d.service, Path: breakpointPath, Developer: "alice"})
	ctx, answered := harness.Deadline(t, buildTimeout), make(chan error, 1)
	go func() {
		// Requests fail until the program listens.
		answered <- wait.Poll(ctx, func() error {
			if server, err := call(ctx); server != "alice" {
				return cmp.Or(err, fmt.Errorf("the answer is from %s", server))
			}
			return nil
		})
	}()
	if got := inspect(); strings.Trim(got, `"'`) != breakpointPath {
		t.Errorf("at the breakpoint, path = %s, want %s", got, breakpointPath)
	}
	d.forgetFailures(t)
	d.checkCustomers(t, d.service)
	select {
	case err := <-answered:
		t.Fatalf("the request ended during the breakpoint: %v", err)
	default:
	}
	resume()
	must(t, <-answered)
}

// startPiped starts a command of alice's and returns its standard input and output.
func (d *debugSession) startPiped(t *testing.T, command string) (io.Writer, *bufio.Reader) {
	t.Helper()
	cmd := d.exec(t, d.service, "exec env "+command)
	cmd.Stderr = t.Output()
	in, err := cmd.StdinPipe()
	must(t, err)
	out, err := cmd.StdoutPipe()
	must(t, err)
	must(t, cmd.Start())
	t.Cleanup(func() {
		in.Close()
		_ = cmd.Wait() // the test has checked its output
	})
	return in, bufio.NewReader(out)
}

// A dapClient speaks the Debug Adapter Protocol:
// https://microsoft.github.io/debug-adapter-protocol/specification.
type dapClient struct {
	t   *testing.T
	in  *bufio.Reader
	out io.Writer
	seq int
	// unread has the messages that no call of awaitDAP has returned.
	unread []dap.Message
}

func (c *dapClient) send(command string, arguments any) {
	c.t.Helper()
	c.seq++
	message, err := json.Marshal(map[string]any{"seq": c.seq, "type": "request", "command": command, "arguments": arguments})
	must(c.t, err)
	must(c.t, dap.WriteBaseMessage(c.out, message))
}

// awaitDAP returns the next message of type M. An error response fails the test.
func awaitDAP[M dap.Message](c *dapClient) M {
	c.t.Helper()
	for i := 0; ; i++ {
		for i == len(c.unread) {
			message, err := dap.ReadProtocolMessage(c.in)
			if _, extension := errors.AsType[*dap.DecodeProtocolMessageFieldError](err); extension {
				continue
			}
			must(c.t, err)
			c.unread = append(c.unread, message)
		}
		switch message := c.unread[i].(type) {
		case M:
			c.unread = slices.Delete(c.unread, i, i+1)
			return message
		case *dap.ErrorResponse, *dap.TerminatedEvent:
			history, _ := json.Marshal(c.unread)
			c.t.Fatalf("waiting for %T, the adapter sent %s", *new(M), history)
		}
	}
}

// launch makes the requests of VS Code, from its start to a breakpoint and on to its Stop button.
func (d *debugSession) launch(t *testing.T, in *bufio.Reader, out io.Writer) {
	t.Helper()
	c := &dapClient{t: t, in: in, out: out}
	c.send("initialize", dap.InitializeRequestArguments{
		AdapterID: fmt.Sprint(d.config["type"]), PathFormat: "path", LinesStartAt1: true, ColumnsStartAt1: true,
	})
	awaitDAP[*dap.InitializeResponse](c)
	c.send("launch", d.config)
	awaitDAP[*dap.InitializedEvent](c)
	c.send("setBreakpoints", dap.SetBreakpointsArguments{Source: dap.Source{Path: d.file}, Breakpoints: []dap.SourceBreakpoint{{Line: d.line}}})
	if b := awaitDAP[*dap.SetBreakpointsResponse](c).Body.Breakpoints[0]; !b.Verified {
		t.Fatalf("the breakpoint was not set: %s", b.Message)
	}
	c.send("configurationDone", dap.ConfigurationDoneArguments{})
	awaitDAP[*dap.LaunchResponse](c)

	var thread int
	d.checkBreakpoint(t, func() string {
		thread = awaitDAP[*dap.StoppedEvent](c).Body.ThreadId
		c.send("stackTrace", dap.StackTraceArguments{ThreadId: thread})
		frame := awaitDAP[*dap.StackTraceResponse](c).Body.StackFrames[0]
		c.send("evaluate", dap.EvaluateArguments{Expression: "path", FrameId: frame.Id, Context: "watch"})
		return awaitDAP[*dap.EvaluateResponse](c).Body.Result
	}, func() {
		c.send("continue", dap.ContinueArguments{ThreadId: thread})
	})

	c.send("disconnect", dap.DisconnectArguments{TerminateDebuggee: true})
	// The next launch needs the port.
	d.run(t, d.service, "trivet exec -- sh -c 'while ss -Hltp sport = 8080 | grep -q .; do sleep 0.2; done'")
}

func (s *shopTest) testDelve(t *testing.T) {
	d := s.startDebugging(t, "checkout", "main.go")
	d.configure(t, map[string]any{"type": "go", "debugAdapter": "dlv-dap", "mode": "debug", "program": "."})
	// This is the Go extension's command. GOFLAGS could remove the paths that a breakpoint needs.
	const address = "127.0.0.1:2345"
	command := fmt.Sprint("DEVELOPER=alice GOFLAGS= ", d.config["dlvToolPath"], " dap ", d.joinArgs("dlvFlags"), " --listen=", address, " --log-dest=3")
	s.start(t, d.service, command).await(t, "DAP server listening")
	conn, err := cluster.Dialer(kubetest.Laptop)(t.Context(), "tcp", address)
	must(t, err)
	defer conn.Close()
	must(t, conn.SetDeadline(time.Now().Add(buildTimeout)))
	d.launch(t, bufio.NewReader(conn), conn)
}

func (s *shopTest) testDebugpy(t *testing.T) {
	d := s.startDebugging(t, "catalog", "app.py")
	d.configure(t, map[string]any{"type": "debugpy", "python": "python3", "program": d.file, "console": "internalConsole"})
	out, in := d.startPiped(t, "DEVELOPER=alice python3 -m debugpy.adapter")
	d.launch(t, in, out)
}

// testInspector speaks the protocol at https://chromedevtools.github.io/devtools-protocol/v8/.
func (s *shopTest) testInspector(t *testing.T) {
	d := s.startDebugging(t, "cart", "server.js")
	d.configure(t, map[string]any{"type": "pwa-node"})
	// Like VS Code, reach the program through NODE_OPTIONS, which trivet must pass on.
	const address = "127.0.0.1:9229"
	command := fmt.Sprint("DEVELOPER=alice NODE_OPTIONS=--inspect-brk=", address, " ",
		d.config["runtimeExecutable"], " ", d.joinArgs("runtimeArgs"), " ", d.file)
	s.start(t, d.service, command).await(t, "Debugger listening")
	dial := cluster.Dialer(kubetest.Laptop)
	list, err := get(t.Context(), &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}, "http://"+address+"/json/list")
	must(t, err)
	var targets []struct{ WebSocketDebuggerURL string }
	must(t, json.Unmarshal([]byte(list), &targets))
	conn, resp, err := (&websocket.Dialer{NetDialContext: dial}).DialContext(t.Context(), targets[0].WebSocketDebuggerURL, nil)
	must(t, err)
	resp.Body.Close()
	defer conn.Close()
	must(t, conn.SetReadDeadline(time.Now().Add(buildTimeout)))

	type object = map[string]any
	type message struct {
		ID     int
		Method string
		Error  object
		Params struct {
			CallFrames []struct{ CallFrameID string }
		}
		Result struct{ Result struct{ Value string } }
	}
	id := 0
	send := func(method string, params object) {
		id++
		must(t, conn.WriteJSON(object{"id": id, "method": method, "params": params}))
	}
	// await returns the next event with a method, or without one the response to the last request.
	await := func(method string) message {
		for {
			var m message
			must(t, conn.ReadJSON(&m))
			if m.Error != nil {
				t.Fatalf("request %d: %v", m.ID, m.Error)
			}
			if m.Method == method && (method != "" || m.ID == id) {
				return m
			}
		}
	}
	send("Debugger.enable", object{})
	send("Debugger.setBreakpointByUrl", object{"url": "file://" + d.file, "lineNumber": d.line - 1})
	send("Runtime.runIfWaitingForDebugger", object{})
	await("Debugger.paused") // on the first line
	resume := func() { send("Debugger.resume", object{}) }
	resume()
	d.checkBreakpoint(t, func() string {
		frame := await("Debugger.paused").Params.CallFrames[0]
		send("Debugger.evaluateOnCallFrame", object{"callFrameId": frame.CallFrameID, "expression": "path"})
		return await("").Result.Result.Value
	}, resume)
}

func (s *shopTest) testJDWP(t *testing.T) {
	s.startGradleDaemon(t)
	d := s.startDebugging(t, "orders", "src/main/java/Orders.java")
	s.start(t, d.service, "DEVELOPER=alice trivet exec -- gradle run --debug-jvm").await(t, "Listening for transport")
	in, out := d.startPiped(t, "jdb -attach 127.0.0.1:5005")
	send := func(command string) {
		_, err := fmt.Fprintln(in, command)
		must(t, err)
	}
	// await returns the rest of the next line that contains text.
	await := func(text string) string {
		for {
			line, err := out.ReadString('\n')
			must(t, err)
			t.Logf("jdb: %s", line)
			if _, rest, found := strings.Cut(line, text); found {
				return strings.TrimSpace(rest)
			}
		}
	}
	await("No frames on the current call stack")
	send(fmt.Sprint("stop at Orders:", d.line))
	await("Deferring breakpoint")
	send("cont")
	d.checkBreakpoint(t, func() string {
		await("Orders.handle()")
		send("print path")
		return await("path =")
	}, func() { send("cont") })
}

func (s *shopTest) testCI(t *testing.T) {
	// The guide's script is for the sample shop of "trivet dev".
	script := strings.NewReplacer("checkout", "catalog", "-m http.server 8080", "app.py", "frontend:8080/products", "catalog/order").
		Replace(loadRecipe(t, "scripts.md", "JOB_ID"))
	out, _ := s.run(t, "catalog", "export JOB_ID=17 DEVELOPER=alice-job\n"+script)
	if !strings.Contains(out, "alice-job tea") {
		t.Errorf("the job's build did not answer its request:\n%s", out)
	}
}
