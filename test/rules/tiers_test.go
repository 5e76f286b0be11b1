package rules

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// testLink matches a Markdown link from the name of a test to its file.
var testLink = regexp.MustCompile(`\[(Test\w+)\]\(([^)]+)\)`)

// readFile returns a file by its path from the root of the repository.
func readFile(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("..", "..", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestPromisesAreInCI(t *testing.T) {
	const dir = "docs/design"
	promises := regexp.MustCompile(`(?m)^\| (P\d+) \|.*`).FindAllStringSubmatch(readFile(t, dir+"/proofs.md"), -1)
	if len(promises) == 0 {
		t.Fatal("proofs.md lists no promises")
	}
	for _, promise := range promises {
		links := testLink.FindAllStringSubmatch(promise[0], -1)
		if len(links) == 0 {
			t.Errorf("%s names no test", promise[1])
		}
		for _, link := range links {
			name, file := link[1], filepath.Join(dir, link[2])
			_, rest, found := strings.Cut(readFile(t, file), "\nfunc "+name+"(")
			body, _, _ := strings.Cut(rest, "\n}\n")
			if !found || strings.Contains(body, "needs.Proof(") {
				t.Errorf("%s: %s has no %s that runs in CI", promise[1], file, name)
			}
		}
	}
}
