package shell

import "testing"

func TestQuote(t *testing.T) {
	for text, want := range map[string][3]string{
		"svc/web":     {"svc/web", "svc/web", "svc/web"},
		"":            {"''", "''", `""`},
		`C:\app`:      {`'C:\app'`, `C:\app`, `C:\app`},
		`C:\my app\`:  {`'C:\my app\'`, `'C:\my app\'`, `"C:\my app\\"`},
		"@a,b":        {"@a,b", "'@a,b'", `"@a,b"`},
		"'; calc’ $x": {`''\''; calc’ $x'`, "'''; calc’’ $x'", `"'; calc’ $x"`},
		`\" & %PATH%`: {`'\" & %PATH%'`, `'\" & %PATH%'`, `"\\"" & "^%"PATH"^%""`},
	} {
		if got := [3]string{POSIX.Quote(text), PowerShell.Quote(text), Cmd.Quote(text)}; got != want {
			t.Errorf("Quote(%q) = %q, want %q", text, got, want)
		}
	}
}

func TestExport(t *testing.T) {
	for s, want := range map[Syntax]string{
		POSIX:      "export a=http://x:1 b='c d'",
		PowerShell: "$env:a = 'http://x:1'; $env:b = 'c d'",
		Cmd:        `set "a=http://x:1" & set "b=c d"`,
	} {
		if got := s.Export("a=http://x:1", "b=c d"); got != want {
			t.Errorf("Export() = %s, want %s", got, want)
		}
	}
}
