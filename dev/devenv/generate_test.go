//go:build linux

package devenv

import (
	"fmt"
	"os"
	"strings"
	"testing"

	_ "trivet/test/kit/strict"
)

func TestEditsAreSavedAndReported(t *testing.T) {
	var messages []string
	e := &Env{progress: func(format string, args ...any) { messages = append(messages, fmt.Sprintf(format, args...)) }}
	e.Dir = t.TempDir()
	path := e.ConfigPath("workloads")
	for i, edit := range []string{"", "", "# first", "", "# second"} {
		if edit != "" {
			if err := os.WriteFile(path, []byte(edit), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		if err := e.generateConfig("workloads", i); err != nil {
			t.Fatal(err)
		}
	}
	if len(messages) != 2 {
		t.Fatalf("messages = %q, want one for each edit", messages)
	}
	for i, want := range []string{"# first", "# second"} {
		_, saved, _ := strings.Cut(messages[i], "your version is in ")
		if got, err := os.ReadFile(saved); string(got) != want {
			t.Errorf("%s has %q, %v; want %q", saved, got, err, want)
		}
	}
}
