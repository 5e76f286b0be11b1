package fsm

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
)

// forbidden maps each banned import to the nondeterminism that it would introduce.
var forbidden = map[string]string{
	"os":                          "I/O",
	"os/exec":                     "I/O",
	"syscall":                     "I/O",
	"net":                         "I/O",
	"net/http":                    "I/O",
	"log":                         "I/O",
	"log/slog":                    "I/O",
	"time":                        "a clock",
	"math/rand":                   "randomness",
	"math/rand/v2":                "randomness",
	"crypto/rand":                 "randomness",
	"hash/maphash":                "a per-process seed",
	"regexp":                      "behavior that may differ between Go versions",
	"context":                     "cancellation",
	"unsafe":                      "memory",
	"github.com/hashicorp/raft":   "the log",
	"google.golang.org/grpc":      "the network",
	"github.com/google/uuid":      "randomness",
	"trivet/internal/errs":        "the network",
	"trivet/proto/trivet/peer/v1": "the network",
}

// allowed lists the permitted import prefixes outside the standard library.
var allowed = []string{
	"google.golang.org/protobuf/", "github.com/tidwall/btree",
	"trivet/proto/trivet/command/v1", "trivet/proto/trivet/module/v1", "trivet/proto/trivet/node/v1",
	"trivet/proto/tricorder/deployer",
	"trivet/internal/feature",         // only constants
	"trivet/internal/http/httpfilter", // only Shape, which compiles no regular expression
	"trivet/internal/module/modscope", // pure functions
	"trivet/internal/notify",          // only wakes readers
	"trivet/internal/stringsx",        // pure functions
}

// TestPurity checks that the package uses no clock, randomness, I/O or goroutine.
func TestPurity(t *testing.T) {
	t.Parallel()
	set := token.NewFileSet()
	names, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	files := 0
	for _, name := range names {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		files++
		file, err := parser.ParseFile(set, name, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, spec := range file.Imports {
			path, err := strconv.Unquote(spec.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			checkImport(t, name, path)
		}
		ast.Inspect(file, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.GoStmt:
				t.Errorf("%s starts a goroutine", set.Position(n.Pos()))
			case *ast.SelectStmt:
				t.Errorf("%s has a select statement", set.Position(n.Pos()))
			}
			return true
		})
	}
	if files < 20 {
		t.Errorf("checked %d files, want at least 20", files)
	}
}

func checkImport(t *testing.T, file, path string) {
	t.Helper()
	if reason, bad := forbidden[path]; bad {
		t.Errorf("%s imports %s: %s", file, path, reason)
		return
	}
	if first, _, _ := strings.Cut(path, "/"); !strings.Contains(first, ".") && first != "trivet" {
		return
	}
	for _, prefix := range allowed {
		if strings.HasPrefix(path, prefix) {
			return
		}
	}
	t.Errorf("%s imports %s, which is not on the list", file, path)
}
