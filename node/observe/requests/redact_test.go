package requests

import (
	"strings"
	"testing"
	"unicode/utf8"
)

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
