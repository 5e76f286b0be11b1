package rules

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

var (
	// testLink matches a Markdown link from the name of a test to its file.
	testLink = regexp.MustCompile(`\[(Test\w+)\]\(([^)]+)\)`)
	// testFunc matches the name and the body of a test that spans several lines.
	testFunc = regexp.MustCompile(`(?ms)^func (Test\w+)\(t \*testing\.T\) \{$(.*?)^\}$`)
	longCall = regexp.MustCompile(`(?m)^\s+needs\.Long\(`)
)

// readFile returns a file by its path from the root of the repository.
func readFile(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("..", "..", name))
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

func TestPromisesAreInMakeTest(t *testing.T) {
	const dir = "docs/design"
	promises := regexp.MustCompile(`(?m)^\| (P\d+) \|.*`).FindAllStringSubmatch(readFile(t, dir+"/proofs.md"), -1)
	if len(promises) == 0 {
		t.Fatal("proofs.md lists no promises")
	}
	deferred := regexp.MustCompile(`needs\.(Long|Proof)\(`)
	for _, promise := range promises {
		links := testLink.FindAllStringSubmatch(promise[0], -1)
		if len(links) == 0 {
			t.Errorf("%s names no test", promise[1])
		}
		for _, link := range links {
			name, file := link[1], filepath.Join(dir, link[2])
			_, rest, found := strings.Cut(readFile(t, file), "\nfunc "+name+"(")
			body, _, _ := strings.Cut(rest, "\n}\n")
			if !found || deferred.MatchString(body) {
				t.Errorf("%s: %s has no %s that runs in make test", promise[1], file, name)
			}
		}
	}
}

// .ci/test finds long tests by their source. One that it missed would run in no tier.
func TestLongTestsAreFound(t *testing.T) {
	for path, p := range listPackages(t) {
		files, _ := filepath.Glob(filepath.Join(p.Dir, "*.go"))
		var source string
		for _, file := range files {
			source += readFile(t, filepath.Join(strings.TrimPrefix(path, "trivet/"), filepath.Base(file)))
		}
		if !strings.Contains(source, "needs.Long(") {
			continue // testFunc is slow
		}
		tests, long := testFunc.FindAllString(source, -1), 0
		for _, test := range tests {
			long += strings.Count(test, "\n\tneeds.Long(t)")
		}
		if long != len(longCall.FindAllString(source, -1)) {
			t.Errorf("%s calls needs.Long in a helper or a subtest", path)
		}
		if long > 0 && long == len(tests) && area(path) != "test" {
			t.Errorf("%s has no test in make test", path)
		}
	}
}
