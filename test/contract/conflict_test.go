//go:build e2e

package contract

import (
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/proto/telepresence/manager"
)

// filters selects the traffic of an intercept.
type filters struct {
	headers map[string]string
	paths   []string
	wiretap bool
	port    string
}

func (f filters) applyTo(spec *manager.InterceptSpec) *manager.InterceptSpec {
	spec.HeaderFilters, spec.PathFilters, spec.Wiretap = f.headers, f.paths, f.wiretap
	if f.port != "" {
		spec.PortIdentifier = f.port
	}
	return spec
}

func header(kv ...string) filters {
	h := map[string]string{}
	for i := 0; i < len(kv); i += 2 {
		h[kv[i]] = kv[i+1]
	}
	return filters{headers: h}
}

func paths(p ...string) filters { return filters{paths: p} }

func (f filters) withPaths(p ...string) filters {
	f.paths = p
	return f
}

// conflict returns a case that checks whether two users' intercepts conflict.
func conflict(first, second filters, want bool) func(*fixture) {
	return func(f *fixture) {
		p := f.newPair(f.modernAgent("web", 0))
		created := f.create(p.sess, first.applyTo(f.spec("one", "web")))
		bob := f.clientAs(f.user("bob"))
		spec := second.applyTo(f.spec("two", "web"))
		spec.Client = f.user("bob")
		req := &manager.CreateInterceptRequest{Session: f.arriveAs(bob, f.user("bob")), InterceptSpec: spec}
		got, err := bob.PrepareIntercept(f.ctx, req)
		f.must(err)
		if (got.GetError() != "") != want {
			f.Errorf("unexpected PrepareIntercept error text %q", got.GetError())
		}
		if want && (got.GetErrorCategory() != 1 || !strings.Contains(got.GetError(), created.GetId()) || !strings.Contains(got.GetError(), f.user("alice"))) {
			f.Errorf("error = %q, want a user error naming the conflicting intercept and its owner", got.GetError())
		}
		code := codes.OK
		if want {
			code = codes.FailedPrecondition
		}
		_, err = bob.CreateIntercept(f.ctx, req)
		f.wantCode(err, code)
	}
}

var conflictCases = []testCase{
	{"both global", conflict(filters{}, filters{}, true)},
	{"global and header", conflict(filters{}, header("x-user", "bob"), true)},
	{"path and global", conflict(paths("/a"), filters{}, true)},
	{"different ports", conflict(filters{}, filters{port: "admin"}, false)},
	{"same port by number", conflict(filters{}, filters{port: "8080"}, true)},
	{"new wiretap", conflict(filters{}, filters{wiretap: true}, false)},
	{"existing wiretap", conflict(filters{wiretap: true}, filters{}, false)},
	{"header and path", conflict(header("x-user", "alice"), paths("/a"), false)},
	{"different header values", conflict(header("x-user", "alice"), header("x-user", "bob"), false)},
	{"header names are case-insensitive", conflict(header("x-user", "alice"), header("X-User", "alice"), true)},
	{"header expression", conflict(header("x-user", "alice"), header("x-user", "^al.*"), true)},
	{"invalid filter", withPair(func(f *pair) {
		req := &manager.CreateInterceptRequest{Session: f.sess, InterceptSpec: header("x-user", "a(").applyTo(f.spec("one", f.info.GetName()))}
		_, err := f.clientAs(f.user("alice")).CreateIntercept(f.ctx, req)
		f.wantCode(err, codes.InvalidArgument)
		if err != nil && !strings.Contains(err.Error(), "position 2") {
			f.Errorf("error = %v, want the position", err)
		}
	})},
	{"header subset", conflict(header("x-user", "alice"), header("x-user", "alice", "x-env", "test"), true)},
	{"disjoint headers", conflict(header("x-user", "alice"), header("x-env", "test"), false)},
	{"same header, different paths", conflict(header("a", "b").withPaths("/a"), header("a", "b").withPaths("/b"), false)},
	{"same header, one without a path", conflict(header("a", "b").withPaths("/a"), header("a", "b"), true)},
	{"same path", conflict(paths(":path-equal:/a"), paths("/a"), true)},
	{"different paths", conflict(paths("/a"), paths("/b"), false)},
	{"prefix of a path", conflict(paths(":path-prefix:/api/"), paths("/api/v1"), true)},
	{"prefix of a prefix", conflict(paths(":path-prefix:/api/"), paths(":path-prefix:/api/v1/"), true)},
	{"disjoint prefixes", conflict(paths(":path-prefix:/api/"), paths(":path-prefix:/web/"), false)},
	{"regex", conflict(paths(":path-regex:.*\\.png"), paths("/a"), true)},
	{"anchored regex with a different prefix", conflict(paths(":path-regex:^/img/.*"), paths("/api"), false)},
}
