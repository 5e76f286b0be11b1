// Package rules enforces repository conventions: import boundaries, file sizes and
// documentation.
package rules

import (
	"bytes"
	"encoding/json"
	"go/parser"
	"go/token"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
)

type pkg struct {
	ImportPath   string
	Name         string
	Dir          string
	Doc          string
	GoFiles      []string
	Imports      []string
	Deps         []string
	TestImports  []string
	XTestImports []string
}

var goList = sync.OnceValues(func() (map[string]pkg, error) {
	cmd := exec.Command("go", "list", "-tags=e2e", "-json=ImportPath,Name,Dir,Doc,GoFiles,Imports,Deps,TestImports,XTestImports", "trivet/...")
	// Other systems build only a part of the tree.
	cmd.Env = append(os.Environ(), "GOOS=linux")
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, err
	}
	all := make(map[string]pkg)
	for dec := json.NewDecoder(bytes.NewReader(out)); dec.More(); {
		var p pkg
		if err := dec.Decode(&p); err != nil {
			return nil, err
		}
		all[p.ImportPath] = p
	}
	return all, nil
})

// listPackages returns the module's packages by import path. All tests share the result, and must not change it.
func listPackages(t *testing.T) map[string]pkg {
	t.Helper()
	all, err := goList()
	if err != nil {
		t.Fatalf("list packages: %v", err)
	}
	return all
}

// area returns the key in allowed that governs a package, or "" for other modules.
func area(path string) string {
	rest, ok := strings.CutPrefix(path, "trivet/")
	if !ok {
		return ""
	}
	parts := strings.Split(rest, "/")
	if len(parts) > 1 && allowed[parts[0]+"/"+parts[1]] != nil {
		return parts[0] + "/" + parts[1]
	}
	return parts[0]
}

// allowed lists the other areas that each area may import.
var allowed = map[string][]string{
	"proto":            {},
	"rowset":           {},
	"fsm":              {"proto"},
	"actors":           {"fsm", "proto", "internal"},
	"cluster":          {"fsm", "actors", "tunnel", "proto", "internal"},
	"tunnel":           {"proto", "internal"},
	"node":             {"tunnel", "modules", "proto", "internal", "rowset"},
	"client":           {"tunnel", "proto", "internal", "rowset"},
	"local":            {"client", "tunnel", "proto", "internal", "rowset"},
	"internal":         {"proto", "internal", "rowset"},
	"modules":          {"internal", "rowset"},
	"examples":         {"client", "proto"},
	"bench":            {"fsm", "cluster", "tunnel", "node", "client", "local", "proto", "internal", "dev", "test"},
	"test":             {"fsm", "actors", "cluster", "tunnel", "node", "client", "local", "modules", "proto", "internal", "dev", "rowset"},
	"dev":              {"cluster", "node", "client", "modules", "proto", "internal"},
	"cmd/trivet":       {"fsm", "cluster", "tunnel", "node", "client", "local", "modules", "proto", "internal", "dev", "rowset"},
	"cmd/trivet-bench": {"proto", "internal", "bench", "test", "node"},
}

// pureLibraries are the internal packages that fsm and rowset may import.
var pureLibraries = []string{
	"trivet/internal/feature", "trivet/internal/http/httpfilter", "trivet/internal/http/httppath", "trivet/internal/module/modscope",
	"trivet/internal/notify", "trivet/internal/recent", "trivet/internal/stringsx",
}

func TestDependencyDirection(t *testing.T) {
	for path, p := range listPackages(t) {
		from := area(path)
		targets, known := allowed[from]
		if !known {
			t.Errorf("%s: unknown top-level directory %q; add it here and to ARCHITECTURE.md", path, from)
			continue
		}
		for _, imp := range p.Imports {
			to := area(imp)
			if to == "test" && strings.HasSuffix(path, "test") {
				continue // a test helper, such as clustertest
			}
			isPure := (from == "fsm" || from == "rowset") && slices.Contains(pureLibraries, imp)
			if to == "" || to == from || slices.Contains(targets, to) || isPure {
				continue
			}
			t.Errorf("%s imports %s: %s may import only %v", path, imp, from, targets)
		}
	}
}

// A package that serves only one area belongs in that area's directory.
func TestInternalPackagesAreShared(t *testing.T) {
	users := make(map[string][]string) // the areas of the product that import each internal package
	for path, p := range listPackages(t) {
		from := area(path)
		if from == "test" || from == "bench" {
			continue
		}
		for _, imp := range p.Imports {
			if area(imp) == "internal" && !slices.Contains(users[imp], from) {
				users[imp] = append(users[imp], from)
			}
		}
	}
	for path, areas := range users {
		if len(areas) == 1 && areas[0] != "internal" {
			t.Errorf("%s serves only %s; move it there", path, areas[0])
		}
	}
}

// clusterLayers orders the directories of cluster/. Each may import only those before it.
var clusterLayers = []string{
	"portmux", "encoded", "audit", "serverhealth", "presence", "blobs", "consensus", "backup", "auth", "catalog", "egress", "dns", "kubernetes",
	"sessions", "nodestream", "relay", "listener", "doctor", "upstream", "api",
}

func TestClusterLayers(t *testing.T) {
	layerOf := func(path string) (layer int, inCluster bool) {
		rest, inCluster := strings.CutPrefix(path, "trivet/cluster/")
		dir, _, _ := strings.Cut(rest, "/")
		return slices.Index(clusterLayers, dir), inCluster
	}
	for path, p := range listPackages(t) {
		from, inCluster := layerOf(path)
		if !inCluster {
			continue
		}
		if from < 0 {
			t.Errorf("%s is in none of the layers %v", path, clusterLayers)
		}
		for _, imp := range p.Imports {
			if to, inCluster := layerOf(imp); inCluster && to > from {
				t.Errorf("%s imports %s, which is in a higher layer", path, imp)
			}
		}
	}
}

// Only the command that opens the console may import it.
func TestCommandsDoNotImportConsole(t *testing.T) {
	const uiCommand = "trivet/cmd/trivet/internal/cli/ui"
	for path, p := range listPackages(t) {
		for _, imp := range p.Imports {
			if within(imp, uiCommand+"/console") && !within(path, uiCommand) {
				t.Errorf("%s imports %s", path, imp)
			}
		}
	}
}

// libraryImporters lists the only packages that may import each library.
var libraryImporters = map[string][]string{
	"github.com/asynkron/protoactor-go": {"internal/actor"},
	"github.com/hashicorp/raft":         {"cluster/consensus/logstore", "cluster/consensus/replica", "cluster/consensus/peers", "cluster"},
}

func TestLibraryImporters(t *testing.T) {
	for path, p := range listPackages(t) {
		here := strings.TrimPrefix(path, "trivet/")
		for _, imp := range p.Imports {
			for lib, where := range libraryImporters {
				if within(imp, lib) && !slices.Contains(where, here) {
					t.Errorf("%s imports %s; allowed only in %v", path, imp, where)
				}
			}
			if imp == "github.com/asynkron/protoactor-go/remote" || imp == "github.com/asynkron/protoactor-go/cluster" {
				t.Errorf("%s imports %s, which drops messages silently", path, imp)
			}
		}
	}
}

// forbiddenDeps lists, by directory, the packages that must not be imported even
// indirectly.
var forbiddenDeps = map[string][]string{
	"fsm":    {"google.golang.org/grpc", "github.com/hashicorp/raft", "github.com/asynkron/protoactor-go", "github.com/cilium/ebpf"},
	"actors": {"github.com/hashicorp/raft", "github.com/cilium/ebpf"},
	"node":   {"github.com/hashicorp/raft", "trivet/fsm", "trivet/actors", "trivet/cluster"},
	"client": {"github.com/hashicorp/raft", "github.com/cilium/ebpf", "trivet/fsm", "trivet/actors", "trivet/cluster", "trivet/proto/telepresence"},
	"tunnel": {"github.com/hashicorp/raft", "github.com/cilium/ebpf"},

	// Each of these is a separate process.
	"node/traffic": {"trivet/node/module", "trivet/node/observe", "trivet/node/debug"},
	"node/module":  {"trivet/node/traffic", "trivet/node/debug"},
	"node/observe": {"trivet/node/traffic", "trivet/node/debug"},
	"node/debug":   {"trivet/node/traffic", "trivet/node/module", "trivet/node/observe"},

	// The CLI must build on every platform. Only cmd/trivet defines commands.
	"local":                   {"trivet/cluster", "trivet/node", "trivet/fsm", "github.com/spf13/cobra"},
	"cmd/trivet/internal/cli": {"trivet/cluster", "trivet/node", "trivet/fsm"},
}

// within reports whether the import path is root or below it.
func within(path, root string) bool { return path == root || strings.HasPrefix(path, root+"/") }

func TestForbiddenDependencies(t *testing.T) {
	for path, p := range listPackages(t) {
		for dir, forbidden := range forbiddenDeps {
			if !within(path, "trivet/"+dir) {
				continue
			}
			for _, dep := range p.Deps {
				if slices.ContainsFunc(forbidden, func(root string) bool { return within(dep, root) }) {
					t.Errorf("%s depends on %s", path, dep)
				}
			}
		}
	}
}

// heavyPackages would each add much to the first build of trivet. The first three import
// every Kubernetes API group; package kubeapi has a client for the few that trivet uses.
var heavyPackages = []string{
	"k8s.io/client-go/kubernetes", "k8s.io/client-go/informers", "k8s.io/client-go/discovery",
	"google.golang.org/grpc/xds", "github.com/chromedp", "trivet/bench", "trivet/test",
}

func TestBinaryAvoidsHeavyPackages(t *testing.T) {
	for _, dep := range listPackages(t)["trivet/cmd/trivet"].Deps {
		if slices.ContainsFunc(heavyPackages, func(root string) bool { return within(dep, root) }) {
			t.Errorf("cmd/trivet depends on %s", dep)
		}
	}
}

// The Telepresence contract is a compatibility format, not trivet's own protocol.
func TestOnlyAdaptersImportTelepresence(t *testing.T) {
	const (
		protos  = "trivet/proto/telepresence"
		adapter = "trivet/node/traffic/upstreamagent"
	)
	for path, p := range listPackages(t) {
		restricted := area(path) == "client" || (area(path) == "node" && !within(path, adapter))
		for _, imp := range p.Imports {
			if restricted && within(imp, protos) {
				t.Errorf("%s imports %s", path, imp)
			}
		}
	}
}

func TestPublicAPIDoesNotImportStorageSchema(t *testing.T) {
	const (
		storage = "trivet/proto/trivet/command/v1"
		peer    = "trivet/proto/trivet/peer" // server to server
	)
	for path, p := range listPackages(t) {
		public := area(path) == "client" || (area(path) == "proto" && !within(path, peer))
		if public && slices.Contains(p.Deps, storage) {
			t.Errorf("%s depends on %s", path, storage)
		}
	}
}

// impureImports are forbidden in fsm. A test in fsm checks for clock reads.
var impureImports = []string{"os", "net", "net/http", "math/rand", "math/rand/v2", "crypto/rand", "log", "log/slog", "sync/errgroup"}

func TestStateMachineIsPure(t *testing.T) {
	for path, p := range listPackages(t) {
		if area(path) != "fsm" {
			continue
		}
		for _, imp := range p.Imports {
			if slices.Contains(impureImports, imp) {
				t.Errorf("%s imports %s: the state machine must be deterministic and do no I/O", path, imp)
			}
		}
	}
}

func TestPackageComments(t *testing.T) {
	for path, p := range listPackages(t) {
		if len(p.GoFiles) > 0 && p.Doc == "" && !onlyGenerated(p) {
			t.Errorf("%s has no package comment", path)
		}
	}
}

// A package's name must identify it in a call, a stack trace or a search.
func TestPackageNamesAreUnique(t *testing.T) {
	paths := make(map[string][]string)
	for path, p := range listPackages(t) {
		command := p.Name == "main" || strings.HasPrefix(path, "trivet/cmd/trivet/internal/cli/") // named by the command line
		suite := area(path) == "test" && slices.Equal(p.GoFiles, []string{"doc.go"})
		if !command && !suite && area(path) != "proto" {
			paths[p.Name] = append(paths[p.Name], path)
		}
	}
	for name, list := range paths {
		if len(list) > 1 {
			t.Errorf("packages %v share the name %s", list, name)
		}
	}
}

func onlyGenerated(p pkg) bool {
	for _, f := range p.GoFiles {
		if !strings.HasSuffix(f, ".pb.go") {
			return false
		}
	}
	return true
}

const (
	maxLines     = 800
	maxTestLines = 1200
)

func TestFilesStaySmall(t *testing.T) {
	for path, p := range listPackages(t) {
		entries, err := os.ReadDir(p.Dir)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			name := e.Name()
			if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, ".pb.go") {
				continue
			}
			raw, err := os.ReadFile(filepath.Join(p.Dir, name))
			if err != nil {
				t.Fatal(err)
			}
			limit := maxLines
			if strings.HasSuffix(name, "_test.go") {
				limit = maxTestLines
			}
			if n := strings.Count(string(raw), "\n"); n > limit {
				t.Errorf("%s/%s has %d lines, want at most %d", path, name, n, limit)
			}
			f, err := parser.ParseFile(token.NewFileSet(), name, raw, parser.ImportsOnly)
			if err != nil {
				t.Fatal(err)
			}
			for _, imp := range f.Imports {
				if strings.Contains(imp.Path.Value, "testify") {
					t.Errorf("%s/%s imports %s; plain testing and go-cmp are enough", path, name, imp.Path.Value)
				}
			}
		}
	}
}
