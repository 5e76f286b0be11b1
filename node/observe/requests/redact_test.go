package requests

import (
	"strings"
	"testing"
	"unicode/utf8"

	"trivet/internal/http/httppath"
)

func TestRoute(t *testing.T) {
	for target, want := range map[string]string{
		"/":                               "/",
		"*":                               "*",
		"/api/v1/orders/17/items/?a=1":    "/api/v1/orders/{id}/items/",
		"/apis/v1beta2/oauth2/healthz":    "/apis/v1beta2/oauth2/healthz",
		"/getUserByID/.well-known/a_b.js": "/getUserByID/.well-known/a_b.js",
		"/u/123e4567-e89b-12d3-a456-426614174000": "/u/{id}",
		"/u/a@b.example/a%40b.example/user-10442": "/u/{id}/{id}/{id}",
		"/t/9f86d081/xKqPzLmWaB/k3j9x0qzpw7a":     "/t/{id}/{id}/{id}",
		"/t/qwrtzpsdfghjklyxcvbnmqwrtz/555-0100":  "/t/{id}/{id}",
		"/t/eyJhbGciOiJub25lIn0.e30.":             "/t/{id}",
		"/static/app.3f2a91c4.js":                 "/static/{id}.js",
		"/v1/jobs/17:cancel":                      "/v1/jobs/{id}:cancel",
		"/v1/jobs:cancel":                         "/v1/jobs:cancel",
		"/odata/$batch":                           "/odata/$batch",
		"/api/2.0/x":                              "/api/2.0/x",
		"/wiki/Special:Search":                    "/wiki/Special:Search",
		"/users/jane.doe":                         "/users/jane.doe",
		"/temporal.api.workflowservice.v1.WorkflowService/PollWorkflowTaskQueue": "/temporal.api.workflowservice.v1.WorkflowService/PollWorkflowTaskQueue",
		"/cart;jsessionid=secret/add#secret":                                     "/cart/add",
		"http://user:secret@host/a/1?secret":                                     "/a/{id}",
		"http://user:secret@host?next=/secret":                                   "/",
		"secret.example:443":                                                     "",
		"/\xff/a/b/c/d/e/f/g/h/i/j/k":                                            "/{id}/a/b/c/d/e/f/g/h/i/…",
	} {
		if got := string(httppath.AppendRoute(nil, []byte(target), false)); got != want {
			t.Errorf("%q has the route %q, want %q", target, got, want)
		}
	}
}

func TestUnknownNamesAreCut(t *testing.T) {
	for statement, want := range map[string]string{
		`SELECT "t"."colour" FROM "t"`:                  `SELECT "t"."colour" FROM "t"`,
		`SELECT a FROM users WHERE password = "secret"`: "SELECT a FROM users …",
		`SELECT a FROM users where "secret" IN (b)`:     "SELECT a FROM users …",
		"UPDATE users SET password = secret":            "UPDATE users SET password …",
		`INSERT INTO users VALUES ("secret")`:           "INSERT INTO users VALUES …",
	} {
		if got := cutBeforeValues(statement); got != want {
			t.Errorf("cutBeforeValues(%q) = %q, want %q", statement, got, want)
		}
	}
}

var statements = []struct {
	dialect   sqlDialect
	sql, want string
}{
	{dialectPostgreSQL, " select *\n  from t1 where a = -1.5e-3 and b-2 > $1 and c is true;", "select * from t1 where a = ? and b-? > ? and c is ?"},
	{dialectPostgreSQL, `INSERT INTO "T" VALUES (1, 'a''secret', NULL), (2, 0x1f), (3, -4)`, `INSERT INTO "T" VALUES (?, NULL), (?)`},
	{dialectPostgreSQL, "(SELECT 1 WHERE a IN (1,2, 3))", "(SELECT ? WHERE a IN (?))"},
	{dialectPostgreSQL, "/* secret /* secret */ secret */SELECT a/*secret*/, b=--secret\n1", "SELECT a , b= ?"},
	{dialectPostgreSQL, `SELECT E'\'secret', $$secret$$ || $a$ $$ secret$a$, U&'secret', b/77777`, "SELECT ? || ?, U&?, b/?"},
	{dialectPostgreSQL, `SELECT 'secret\', 'secret'`, "SELECT ?…"},
	{dialectPostgreSQL, `SELECT 'secret\' secret', b`, "SELECT ?…"},
	{dialectPostgreSQL, "SELECT 'O'secret secret', 'a'", "SELECT ?…"},
	{dialectPostgreSQL, `SELECT a "secret`, "SELECT a ?…"},
	{dialectPostgreSQL, "secret", ""},
	{dialectPostgreSQL, `SET app.token TO "secret"; SET app.key = secret`, "SET app.token TO ?; SET app.key = ?"},
	{
		dialectMySQL, "SELECT `a` FROM t WHERE b LIKE\"secret\" AND c=_utf8'secret' AND d=x'77777'#secret",
		"SELECT `a` FROM t WHERE b LIKE? AND c=_utf8? AND d=?",
	},
	{dialectMySQL, "SELECT /*! secret /* */ 'secret\\\\', a -- secret", "SELECT ?, a"},
	{dialectMySQL, "SELECT 1--'\nsecret'", "SELECT ??…"},
}

func TestSQL(t *testing.T) {
	for _, tc := range statements {
		if got, _ := appendSQL(nil, []byte(tc.sql), tc.dialect, false); string(got) != tc.want {
			t.Errorf("%q becomes\n%s, want\n%s", tc.sql, got, tc.want)
		}
		for n := range len(tc.sql) {
			for _, truncated := range []bool{false, true} {
				got, _ := appendSQL(nil, []byte(tc.sql[:n]), tc.dialect, truncated)
				if strings.Contains(string(got), "sec") || strings.Contains(string(got), "77") {
					t.Errorf("%q becomes %s", tc.sql[:n], got)
				}
			}
		}
	}
	if got, verb := appendSQL(nil, []byte("select 'it' secret', b"), dialectMySQL, false); string(got) != "select ?…" || verb != "SELECT" {
		t.Errorf("with an unbalanced quote, got %q and %q", got, verb)
	}
}

// FuzzSQL checks that no contents of a string reveal that string or the next.
func FuzzSQL(f *testing.F) {
	for _, tc := range statements {
		f.Add(tc.sql, tc.dialect == dialectMySQL)
	}
	f.Fuzz(func(t *testing.T, text string, mysql bool) {
		dialect, escape := dialectPostgreSQL, strings.NewReplacer("'", "''")
		if mysql {
			dialect, escape = dialectMySQL, strings.NewReplacer("'", `\'`, `\`, `\\`)
		}
		if got, _ := appendSQL(nil, []byte(text), dialect, false); !utf8.Valid(got) || len(got) > maxSQL+8 {
			t.Errorf("%q becomes %q", text, got)
		}
		sql := "SELECT '" + escape.Replace(text) + "' + 'secret'"
		if got, _ := appendSQL(nil, []byte(sql), dialect, false); string(got) != "SELECT ? + ?" && string(got) != "SELECT ?…" {
			t.Errorf("%q becomes %q", sql, got)
		}
	})
}

func FuzzRoute(f *testing.F) {
	f.Add("http://a@b/c/1.js;d")
	f.Fuzz(func(t *testing.T, path string) {
		route := string(httppath.AppendRoute(nil, []byte(path), false))
		if !utf8.ValidString(route) || len(route) > 700 || strings.ContainsAny(route, "?@%= ") {
			t.Errorf("%q has the route %q", path, route)
		}
		if got := string(httppath.AppendRoute(nil, []byte(path+"?/secret"), false)); got != route {
			t.Errorf("a query changes the route from %q to %q", route, got)
		}
	})
}
