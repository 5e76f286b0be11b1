// Command compat fails if something that the user docs of a release show has been removed or changed,
// unless CHANGELOG.md has an entry that starts with its name. Additions pass.
//
// Usage:
//
//	compat BUF [COMMIT]
//
// It runs in the root of a checkout with its whole history and a current docs/reference. BUF is the path of
// buf, and COMMIT defaults to the last release. It finds what to compare in the two trees, and keeps no list.
package main

import (
	"errors"
	"fmt"
	"io/fs"
	"log"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"trivet/test/kit/released"
)

func main() {
	log.SetFlags(0)
	args := append(os.Args[1:], released.Last())
	if len(args) < 2 {
		log.Fatal("usage: compat BUF [COMMIT]")
	}
	buf, commit := args[0], args[1]
	base, err := released.Source(commit)
	if err != nil {
		log.Fatal(err)
	}
	changes, err := compareTrees(base, ".")
	protos, protoErr := compareProtos(buf, base, ".")
	if err := errors.Join(err, protoErr); err != nil {
		log.Fatal(err)
	}
	if err := checkChangelog(append(changes, protos...), os.DirFS(base), os.DirFS("."), commit); err != nil {
		log.Fatal(err)
	}
}

// A change is an incompatible change of the thing that users know by name.
type change struct{ name, description string }

// compareTrees returns the changes from the directory base to the directory tree, except those of the protos.
func compareTrees(base, tree string) ([]change, error) {
	var before, after *surface
	var reads errgroup.Group
	reads.Go(func() (err error) { before, err = readSurface(base); return err })
	reads.Go(func() (err error) { after, err = readSurface(tree); return err })
	if err := reads.Wait(); err != nil {
		return nil, err
	}
	return append(before.compareFacts(after), before.compareAPI(after)...), nil
}

// checkChangelog returns an error that says what to add if a change has no entry since the release commit.
func checkChangelog(changes []change, base, tree fs.FS, commit string) error {
	before, baseErr := fs.ReadFile(base, "CHANGELOG.md")
	after, err := fs.ReadFile(tree, "CHANGELOG.md")
	if err := errors.Join(baseErr, err); err != nil {
		return err
	}
	// A commit cannot name itself, so the heading of a new release may be missing. Its entries are in before.
	recent, _, _ := strings.Cut(string(after), "\n## "+commit)
	old, announced := listEntries(string(before)), map[string]bool{}
	for _, entry := range listEntries(recent) {
		for _, name := range codeSpans(entryHead.FindString(entry)) {
			announced[name] = announced[name] || !slices.Contains(old, entry)
		}
	}
	var report strings.Builder
	missing := map[string]bool{}
	for _, c := range changes {
		if !announced[c.name] {
			fmt.Fprintf(&report, "  %s: %s\n", c.name, c.description)
			missing["* `"+c.name+"`: WHAT HAS CHANGED, AND WHAT USERS MUST DO."] = true
		}
	}
	if len(missing) == 0 {
		return nil
	}
	return fmt.Errorf("programs that follow the docs of the release %s would break:\n\n%s\n"+
		"Undo that or, if users gain from it, add this under \"## Unreleased\" in CHANGELOG.md.\n"+
		"One entry can start with several names.\n\n%s", commit, &report, strings.Join(slices.Sorted(maps.Keys(missing)), "\n"))
}

var (
	listItem  = regexp.MustCompile(`(?m)^[*-] (.*(?:\n +.*)*)`)
	entryHead = regexp.MustCompile("^(`[^`]+`,? ?(and )?)+: \\S")
)

// listEntries returns the items of a changelog's lists, each in one line.
func listEntries(changelog string) []string {
	entries := submatches(listItem, changelog)
	for i, entry := range entries {
		entries[i] = strings.Join(strings.Fields(entry), " ")
	}
	return entries
}
