package main

import (
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/tools/txtar"

	_ "trivet/test/kit/strict"
)

// compareEdited returns the names of the changes that the edits, pairs of old and new text, make to the sample tree.
func compareEdited(t *testing.T, edits ...string) []string {
	t.Helper()
	sample, err := os.ReadFile("testdata/tree.txt")
	if err != nil {
		t.Fatal(err)
	}
	for edit := range slices.Chunk(edits, 2) {
		if !strings.Contains(string(sample), edit[0]) {
			t.Fatalf("the sample lacks %q", edit[0])
		}
	}
	write := func(text string) string {
		dir := t.TempDir()
		files, err := txtar.FS(txtar.Parse([]byte(text)))
		if err == nil {
			err = os.CopyFS(dir, files)
		}
		if err != nil {
			t.Fatal(err)
		}
		return dir
	}
	changes, err := compareTrees(write(string(sample)), write(strings.NewReplacer(edits...).Replace(string(sample))))
	if err != nil {
		t.Fatal(err)
	}
	return listNames(changes)
}

func listNames(changes []change) []string {
	names := map[string]bool{}
	for _, c := range changes {
		names[c.name] = true
	}
	return slices.Sorted(maps.Keys(names))
}

func TestBreaksAreNamed(t *testing.T) {
	breaks := map[string][]string{
		"trivet admin drain":                 {"admin drain", "admin empty"},
		"trivet get":                         {"ls, get.", "ls."},
		"trivet --namespace":                 {"-n, --namespace", "--namespace"},
		"trivet list --since":                {"--since time", "--from time", `"since"`, `"from"`},
		"trivet list --count":                {"(default 10)", "(default 20)"},
		"trivet list --wide":                 {"Show more", "Show more (default true)"},
		"--count":                            {`Int("count"`, `String("count"`},
		"exit code 3":                        {"NotFound: 3", "NotFound: 4"},
		"listen":                             {"`:7400`", "`:7500`"},
		"backups.retain":                     {"| integer |", "| duration |"},
		"nodes/expire-after":                 {`"nodes/expire-after"`, `"nodes/expiry"`},
		"TELEPRESENCE_ROOT":                  {", `TELEPRESENCE_ROOT`", ""},
		"image.tag":                          {"| `image.tag` | `\"\"` | The tag. |\n", ""},
		"server.replicas":                    {"`3`", "`5`"},
		"trivet_sink_failing":                {"sink_failing", "sink_stalled"},
		"trivet_health":                      {"`check`, `level`", "`check`"},
		"trivet_raft_term":                   {`"raft_term"`, `"raft_epoch"`},
		"NO_LEADER":                          {"NO_LEADER", "LEADERLESS"},
		"trivet.operator.v1.Operator/Status": {"| yes |  |", "|  | yes |"},
		"dns-snoop.rcode":                    {"name: rcode", "name: code"},
		"dns-snoop parameter port":           {"{port:", "{ports:"},
		".items[].name":                      {"Title string `json:\"name\"`", "Title string `json:\"title\"`"},
		".items[].link":                      {`json:"link"`, `json:"url"`},
		".items[].restarts":                  {"Restarts int ", "Restarts string "},
		".items[].depth":                     {`json:"depth"`, `json:"depth,omitempty"`},
		".file":                              {`"file"`, `"path"`},
		"blocked":                            {`"blocked"`, `"hung"`},
		"exited":                             {`"exited"`, `"ended"`},
		"client.Routes":                      {"func Routes", "func routes"},
		"client.Pool.Close":                  {"Close()", "Close(int)"},
		"operatorv1.OperatorClient.Status":   {"{ Status() }", "{}"},
	}
	got := compareEdited(t, slices.Concat(slices.Collect(maps.Values(breaks))...)...)
	if diff := cmp.Diff(slices.Sorted(maps.Keys(breaks)), got); diff != "" {
		t.Errorf("changes (-want +got):\n%s", diff)
	}
}

func TestAdditionsAndInternalChangesPass(t *testing.T) {
	got := compareEdited(t,
		"| `--wide` | Show more |", "| `-w, --wide` | Show all |\n| `--new` | New |",
		"`check`, `level`", "`check`, `kind`, `level`",
		"trivet_panics_total", "trivet_bugs_total",
		"| yes |  |", "| yes | yes |",
		"name: size", "name: length",
		"{ Status() }", "{ Status(); Drain() }",
		"type Pool struct{}", "type Pool struct{ Size int }",
		"actorView", "actorJSON",
		"\tlinks\n", "\tlinks\n\tNew int `json:\"new\"`\n",
		"type state", "type phase", "blocked state", "blocked phase",
		`map[string]any{"file": ""}`, "struct{ File string `json:\"file\"` }{}",
		`"Date", `, "")
	if len(got) > 0 {
		t.Errorf("changes: %q", got)
	}
}

func TestChangelog(t *testing.T) {
	const earlier = "* `trivet top`: an entry of the release.\n"
	changes := []change{{"trivet top", "removed"}}
	for text, wantPass := range map[string]bool{
		"* `trivet top`: use `trivet list`.\n":                  true,
		"* `a`, `b` and\n  `trivet top`: use\n  `trivet list`.": true,
		"":                                      false,
		"* `trivet top`:\n":                     false,
		"* `trivet top --since`: it is gone.\n": false,
		"* `a`: `trivet top` is faster.\n":      false,
		earlier:                                 false,
		"## abc (2027-01-05)\n\n* `trivet top`: an entry that was owed.\n": false,
	} {
		err := checkChangelog(changes, fstest.MapFS{"CHANGELOG.md": {Data: []byte(earlier)}},
			fstest.MapFS{"CHANGELOG.md": {Data: []byte("## Unreleased\n\n" + text)}}, "abc")
		saysWhatToAdd := err != nil && strings.Contains(err.Error(), "\n* `trivet top`: ")
		if (err == nil) != wantPass || saysWhatToAdd == wantPass {
			t.Errorf("changelog %q: got %v, want it to pass: %t", text, err, wantPass)
		}
	}
}
