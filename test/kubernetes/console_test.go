//go:build e2e

package kubernetes

import (
	"fmt"
	"io"
	"net/http"
	"net/http/cookiejar"
	"os"
	"regexp"
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/wait"
)

// A console is a session of "trivet ui" on the laptop.
type console struct {
	client *http.Client
	base   string
}

func (u *user) openConsole(t *testing.T) *console {
	t.Helper()
	cmd, port := u.command(t, "trivet", "ui", "--no-open"), laptopPort()
	cmd.Name, cmd.Args = "ui-"+port, append(cmd.Args, "--port", port)
	p := harness.Launch(t, cmd)
	var link []byte
	wait.For(t, timeout, "the login link", func() error {
		output, _ := os.ReadFile(p.LogFile)
		if link = regexp.MustCompile(`/login\?token=\w+`).Find(output); link == nil {
			return fmt.Errorf("output: %s", output)
		}
		return nil
	})
	jar, _ := cookiejar.New(nil)
	c := &console{&http.Client{Jar: jar, Transport: &http.Transport{DialContext: cluster.Dialer(kubetest.Laptop)}}, "http://127.0.0.1:" + port}
	c.base += regexp.MustCompile(`url=([^"]+)`).FindStringSubmatch(c.await(t, string(link), "Logged in"))[1]
	return c
}

// await returns a page once it contains text.
func (c *console) await(t *testing.T, page, text string) (body string) {
	t.Helper()
	wait.For(t, timeout, page+" contains "+text, func() error {
		resp, err := c.client.Get(c.base + page)
		must(t, err)
		defer resp.Body.Close()
		data, err := io.ReadAll(resp.Body)
		if _, body, _ = strings.Cut(string(data), "<title>"); !strings.Contains(body, text) {
			return fmt.Errorf("%s: %s", resp.Status, body)
		}
		return err
	})
	return body
}

func TestConsoleWithKubeconfig(t *testing.T) {
	t.Parallel()
	shop := newNamespace(t)
	shop.deploySample(t, "checkout", 1)
	ann := shop.newDeveloper(t, "ann")
	ann.intercept(t, "mine", "checkout", "-p", ann.startLocal(t, "ann").port+":http", "--header=x-dev=ann")

	bob := shop.newDeveloper(t, "bob").openConsole(t)
	if page := bob.await(t, "", "<h1>Workloads</h1>"); regexp.MustCompile(`data-go="[mcn]"`).MatchString(page) {
		t.Error("a developer's menu has pages for operators")
	}
	bob.await(t, "cluster", ">leader<")
	bob.await(t, "nodes", "/nodes/node-")
	checkout := "workloads/" + shop.name + "/checkout"
	bob.await(t, checkout+"/intercepts", "0 req/s")
	bob.await(t, checkout+"/intercepts", "x-dev")
	bob.await(t, checkout+"/pods", "1 of 1 ready")
	if page := bob.await(t, "workloads", checkout+"/intercepts"); strings.Contains(page, "kube-system") {
		t.Error("a developer sees another namespace")
	}
	bob.await(t, "intercepts", "No intercepts")
	for _, page := range []string{"workloads/kube-system/coredns", "modules"} {
		bob.await(t, page, "Access denied")
	}

	admin := newAdmin(t).openConsole(t)
	admin.await(t, "modules", "Built-in modules")
	admin.await(t, checkout+"/pods", "<h2>Events</h2>")
}
