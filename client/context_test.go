package client

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func fakeEnv(pairs ...string) func(string) string {
	return func(key string) string {
		for i := 0; i < len(pairs); i += 2 {
			if pairs[i] == key {
				return pairs[i+1]
			}
		}
		return ""
	}
}

func TestDefaultPath(t *testing.T) {
	t.Parallel()
	for want, getenv := range map[string]func(string) string{
		"/x/context.yaml":               fakeEnv("TRIVET_CONFIG", "/x/context.yaml", "HOME", "/h"),
		"/c/trivet/config.yaml":         fakeEnv("XDG_CONFIG_HOME", "/c", "HOME", "/h"),
		"/h/.config/trivet/config.yaml": fakeEnv("XDG_CONFIG_HOME", "relative", "HOME", "/h"),
	} {
		if got, err := DefaultPath(getenv); err != nil || got != want {
			t.Errorf("DefaultPath = %q, %v; want %q", got, err, want)
		}
	}
	if _, err := DefaultPath(fakeEnv()); errs.Reason(err) != ReasonNoContext {
		t.Errorf("DefaultPath() without HOME = %v, want NO_CONTEXT", err)
	}
}

func TestContextFileRoundTrip(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "sub", "config.yaml")
	f := NewFile(path)
	f.Put(Context{Name: "a", Servers: []string{"127.0.0.1:1"}, Credentials: "/b"})
	f.Put(Context{Name: "b", Servers: []string{"127.0.0.1:2", "[::1]:3"}, Credentials: "/c", Namespace: "n"})
	if err := f.Use("b"); err != nil {
		t.Fatal(err)
	}
	if err := f.Save(); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode = %v, %v; want 0600", info.Mode(), err)
	}
	got, err := LoadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(f, got, cmpopts.IgnoreUnexported(File{}, Context{})); d != "" {
		t.Errorf("LoadFile() mismatch (-want +got):\n%s", d)
	}
}

func TestRelativeCredentialsPath(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := filepath.Join(dir, "context.yaml")
	text := "contexts: [{name: a, servers: ['127.0.0.1:1'], credentials: pki/client}]\n"
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	f, err := LoadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	// The only context is selected implicitly.
	c, err := f.Get("")
	if want := filepath.Join(dir, "pki/client"); err != nil || c.Credentials != want {
		t.Errorf("Credentials = %q, %v; want %q", c.Credentials, err, want)
	}
}

func TestContextErrors(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	load := func(text string) (*File, error) {
		path := filepath.Join(dir, "f.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return LoadFile(path)
	}
	if _, err := LoadFile(filepath.Join(dir, "none")); errs.Code(err) != codes.NotFound || errs.From(err).Hint == "" {
		t.Errorf("LoadFile(missing) = %v, want NotFound with a hint", err)
	}
	if _, err := load("contexts: [{nam: a}]"); err == nil || !strings.Contains(err.Error(), `contexts[0].nam: unknown key; did you mean "name"?`) {
		t.Errorf("LoadFile() with a misspelled key = %v, want a suggestion", err)
	}
	for _, text := range []string{"contexts: [{servers: []}]", "contexts: [{name: a}, {name: a}]"} {
		if _, err := load(text); !errtest.Is(err, "INVALID_ARGUMENT: context") {
			t.Errorf("%s: error = %v, want a validation error", text, err)
		}
	}
	f, err := load("contexts: [{name: staging}, {name: production}]")
	if err != nil {
		t.Fatal(err)
	}
	_, err = f.Get("stagin")
	if e := errs.From(err); e.Code != codes.NotFound || !strings.Contains(e.Hint, `did you mean "staging"?`) {
		t.Errorf("Get(stagin) = %v with hint %q, want a suggestion", err, e.Hint)
	}
	if _, err := f.Get(""); errs.Code(err) != codes.NotFound {
		t.Errorf("Get() without a current context = %v, want NotFound", err)
	}
	if err := f.Use("x"); errs.Code(err) != codes.NotFound {
		t.Errorf("Use(unknown) = %v, want NotFound", err)
	}
	good := Context{Name: "c", Servers: []string{"127.0.0.1:1"}, Credentials: "/b"}
	if err := good.Validate(); err != nil {
		t.Error(err)
	}
	for name, change := range map[string]func(*Context){
		"no servers":     func(c *Context) { c.Servers = nil },
		"no port":        func(c *Context) { c.Servers = []string{"localhost"} },
		"no host":        func(c *Context) { c.Servers = []string{":7400"} },
		"no credentials": func(c *Context) { c.Credentials = "" },
	} {
		c := good
		change(&c)
		if err := c.Validate(); !errtest.Is(err, "INVALID_ARGUMENT: context") {
			t.Errorf("%s: error = %v, want a validation error", name, err)
		}
	}
}
