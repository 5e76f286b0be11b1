package main

import (
	"cmp"
	"fmt"
	"go/types"
	"maps"
	"os"
	"slices"
	"strings"
)

// A surface is what the programs of a tree's users can depend on.
type surface struct {
	// groups holds facts by their origin, such as a page of the reference or a Go type.
	groups map[string]group
	// shown has the names and values that the user docs show as code.
	shown map[string]bool
	// sdk has the directories of the Go packages for other modules, and api those packages by import path.
	sdk []string
	api map[string]*types.Package
}

// A fact says that a name exists or, with a detail such as "default 5m", what holds for it.
type fact struct{ name, detail string }

// A group maps each fact to whether users were promised it. The others only serve to keep an earlier promise.
type group map[fact]bool

func (g group) has(name string) bool {
	_, ok := g[fact{name, ""}]
	return ok
}

func readSurface(dir string) (*surface, error) {
	s := &surface{groups: map[string]group{}, shown: map[string]bool{}, api: map[string]*types.Package{}, sdk: []string{"client", "rowset"}}
	if err := s.readDocs(os.DirFS(dir)); err != nil {
		return nil, fmt.Errorf("read the docs in %s: %w", dir, err)
	}
	if err := s.readCode(dir); err != nil {
		return nil, fmt.Errorf("read the code in %s: %w", dir, err)
	}
	return s, nil
}

// promise records that name exists, with the details that are not empty.
func (s *surface) promise(origin, name string, details ...string) {
	for _, detail := range append(details, "") {
		s.record(origin, fact{name, detail}, true)
	}
}

func (s *surface) record(origin string, f fact, isPromised bool) {
	if s.groups[origin] == nil {
		s.groups[origin] = group{}
	}
	s.groups[origin][f] = s.groups[origin][f] || isPromised
}

// compareFacts returns the promises of s that next breaks.
func (s *surface) compareFacts(next *surface) (changes []change) {
	for origin, before := range s.groups {
		after := next.findSuccessor(origin, before)
		for f, isPromised := range before {
			if _, holds := after[f]; holds || !isPromised || lostOwner(f, before, after) {
				continue
			}
			what := "removed or renamed"
			if f.detail != "" {
				what = "no longer holds: " + f.detail
			}
			changes = append(changes, change{f.name, fmt.Sprintf("%s (%s)", what, origin)})
		}
	}
	slices.SortFunc(changes, func(a, b change) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(a.description, b.description))
	})
	return changes
}

// findSuccessor returns the group of an origin or, because types and files may be renamed, the one most like before.
func (s *surface) findSuccessor(origin string, before group) (best group) {
	if same, ok := s.groups[origin]; ok {
		return same
	}
	kind, _, _ := strings.Cut(origin, " ")
	most := 0
	for _, other := range slices.Sorted(maps.Keys(s.groups)) {
		common := 0
		for f, isPromised := range before {
			if _, ok := s.groups[other][f]; ok && isPromised {
				common++
			}
		}
		if common > most && strings.HasPrefix(other, kind) {
			best, most = s.groups[other], common
		}
	}
	return best
}

// lostOwner reports whether f went with something larger, as a flag does with its command. One entry covers both.
func lostOwner(f fact, before, after group) bool {
	isLost := func(name string) bool { return before.has(name) && !after.has(name) }
	for i, c := range f.name {
		if i > 0 && strings.ContainsRune(" .[", c) && isLost(f.name[:i]) {
			return true
		}
	}
	return f.detail != "" && isLost(f.name)
}
