package sandbox

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/sys/unix"

	"trivet/local/network/hostsfile"
	"trivet/local/network/netstack"
)

// The host's root directory and the command's, while the command's root is being built.
const oldRoot, newRoot = "/old", "/new"

// A rootPlan describes how the command's root directory differs from the host's.
//
// A user cannot create mount points in the host's directories, and a mount on a file
// vanishes when the host replaces the file, as VPN clients do with resolv.conf. Such
// directories are therefore rebuilt: a tmpfs in which each entry is a bind mount.
type rootPlan struct {
	rebuilt map[string]bool   // directories
	files   map[string]string // contents by path
	binds   map[string]string // sources by target
	hidden  []string          // directories
	owned   []string          // files that are replaced with copies, which the user owns
	warnf   func(string, ...any)
}

// buildRoot replaces the root directory of this mount namespace.
func buildRoot(binds []Bind, warnf func(string, ...any)) error {
	p, err := planRoot(binds, warnf)
	if err != nil {
		return err
	}
	defer unix.Umask(unix.Umask(0o022))
	for _, step := range []func() error{enterStage, p.populate, leaveStage} {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

func planRoot(binds []Bind, warnf func(string, ...any)) (*rootPlan, error) {
	etc, err := filepath.EvalSymlinks("/etc")
	if err != nil {
		return nil, err
	}
	nsswitch, _ := os.ReadFile("/etc/nsswitch.conf") // optional
	p := &rootPlan{rebuilt: map[string]bool{"/": true, etc: true}, binds: map[string]string{}, warnf: warnf, files: map[string]string{
		etc + "/resolv.conf":   netstack.ResolvConf,
		etc + "/nsswitch.conf": rewriteNSSwitch(string(nsswitch)),
	}}
	// The names that other sessions have added, or will add, lead to the host's loopback interface.
	if hosts, err := hostsfile.Read(hostsfile.Path()); err == nil {
		hosts.Records = nil
		p.files[etc+"/hosts"] = string(hosts.Bytes())
	}
	if os.Geteuid() != 0 {
		p.owned = listSSHIncludes("/etc/ssh/ssh_config", nil)
	}
	// nscd would resolve names on the host.
	if dir, err := filepath.EvalSymlinks("/var/run/nscd"); err == nil {
		p.hidden = append(p.hidden, dir)
	}
	for _, b := range binds {
		if err := p.addBind(b); err != nil {
			warnf("%s is not mounted: %v", b.Target, err)
		}
	}
	return p, nil
}

// listSSHIncludes adds to found the files that an ssh_config(5) includes. ssh refuses them
// unless root or the user owns them, and a user namespace shows root's files as nobody's.
func listSSHIncludes(config string, found []string) []string {
	text, _ := os.ReadFile(config) // optional
	for _, pattern := range parseSSHIncludes(string(text)) {
		names, _ := filepath.Glob(pattern) // a malformed pattern matches nothing
		for _, name := range names {
			path, err := filepath.EvalSymlinks(name)
			if err == nil && unix.Access(path, unix.R_OK) == nil && !isDir(path) && !slices.Contains(found, path) {
				found = listSSHIncludes(path, append(found, path))
			}
		}
	}
	return found
}

// parseSSHIncludes returns the patterns of the Include directives in an ssh_config(5), as absolute paths.
func parseSSHIncludes(text string) (patterns []string) {
	for line := range strings.Lines(text) {
		words := strings.FieldsFunc(line, func(r rune) bool { return unicode.IsSpace(r) || r == '=' || r == '"' })
		if len(words) == 0 || !strings.EqualFold(words[0], "Include") {
			continue
		}
		for _, pattern := range words[1:] {
			if !filepath.IsAbs(pattern) {
				pattern = filepath.Join("/etc/ssh", pattern)
			}
			patterns = append(patterns, pattern)
		}
	}
	return patterns
}

// rewriteNSSwitch removes the sources of host names that bypass resolv.conf.
func rewriteNSSwitch(text string) string {
	var others strings.Builder
	hosts := "hosts: files dns\n"
	for line := range strings.Lines(text) {
		if database, sources, _ := strings.Cut(line, ":"); strings.TrimSpace(database) != "hosts" {
			others.WriteString(line)
		} else if slices.Contains(strings.Fields(sources), "myhostname") {
			hosts = "hosts: files myhostname dns\n"
		}
	}
	return hosts + others.String()
}

func (p *rootPlan) addBind(b Bind) error {
	if !filepath.IsAbs(b.Target) || filepath.Clean(b.Target) == "/" {
		return errors.New("invalid mount point")
	}
	source, err := filepath.EvalSymlinks(b.Source)
	if err != nil {
		return err
	}
	dir, rest, err := splitExisting(filepath.Clean(b.Target))
	if err != nil {
		return err
	}
	target := filepath.Join(dir, rest)
	// Only a directory can be mounted on an existing directory without a rebuild.
	info, err := os.Lstat(target)
	mountable := err == nil && info.IsDir() && isDir(source)
	if !mountable && !p.rebuilt[dir] {
		if _, err := os.ReadDir(dir); err != nil {
			return err
		}
		p.rebuilt[dir] = true
		if unix.Access(dir, unix.W_OK) == nil && dir != "/run" {
			p.warnf("to make room for %s, files that the command creates directly in %s are private to it and temporary", b.Target, dir)
		}
	}
	p.binds[target] = source
	return nil
}

// splitExisting splits path at its deepest existing parent, whose links it resolves.
func splitExisting(path string) (dir, rest string, err error) {
	for dir = filepath.Dir(path); ; dir = filepath.Dir(dir) {
		if _, err := os.Lstat(dir); !errors.Is(err, fs.ErrNotExist) {
			break
		}
	}
	rest = strings.TrimPrefix(path, dir)
	dir, err = filepath.EvalSymlinks(dir)
	return dir, rest, err
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// enterStage moves the host's tree to oldRoot in a temporary root directory.
func enterStage() error {
	const stage = "/proc" // any directory; the pivot uncovers it again
	if err := mount("", "/", "", unix.MS_REC|unix.MS_SLAVE); err != nil {
		return err
	}
	if err := mountTmpfs(stage); err != nil {
		return err
	}
	if err := errors.Join(os.Mkdir(stage+oldRoot, 0o700), os.Mkdir(stage+newRoot, 0o700)); err != nil {
		return err
	}
	return os.NewSyscallError("pivot_root", unix.PivotRoot(stage, stage+oldRoot))
}

// leaveStage makes newRoot the root directory; see the notes in pivot_root(2).
func leaveStage() error {
	if err := os.Chdir(newRoot); err != nil {
		return err
	}
	if err := unix.PivotRoot(".", "."); err != nil {
		return os.NewSyscallError("pivot_root", err)
	}
	return os.NewSyscallError("umount", unix.Unmount(".", unix.MNT_DETACH))
}

func (p *rootPlan) populate() error {
	dirs := slices.Sorted(maps.Keys(p.rebuilt)) // parents first
	for _, dir := range dirs {
		if err := p.rebuild(dir); err != nil {
			return err
		}
	}
	for _, dir := range p.hidden {
		if err := mountTmpfs(newRoot + dir); err != nil {
			return err
		}
	}
	for path, text := range p.files {
		if err := os.WriteFile(newRoot+path, []byte(text), 0o444); err != nil {
			return err
		}
	}
	for i, path := range p.owned {
		if err := bindCopy(path, fmt.Sprint("/copy", i)); err != nil {
			p.warnf("ssh may refuse %s: %v", path, err)
		}
	}
	p.mountBinds()
	for _, dir := range dirs {
		if err := copyAccess(dir); err != nil {
			return err
		}
	}
	return nil
}

// mountBinds mounts the binds of the plan, and warns about each one that fails.
func (p *rootPlan) mountBinds() {
	for target, source := range p.binds {
		err := os.MkdirAll(newRoot+filepath.Dir(target), 0o755)
		if err == nil {
			err = bind(oldRoot+source, newRoot+target, isDir(oldRoot+source))
		}
		if err != nil {
			p.warnf("%s is not mounted: %v", target, err)
		}
	}
}

// bindCopy covers a file with a read-only copy, which it writes to the path scratch.
func bindCopy(path, scratch string) error {
	data, err := os.ReadFile(oldRoot + path)
	if err != nil {
		return err
	}
	if err := os.WriteFile(scratch, data, 0o444); err != nil {
		return err
	}
	return mount(scratch, newRoot+path, "", unix.MS_BIND)
}

// copyAccess makes a rebuilt directory, which the user owns, as writable as the original.
func copyAccess(dir string) error {
	info, err := os.Stat(oldRoot + dir)
	if err != nil {
		return err
	}
	mode := info.Mode()
	if unix.Access(oldRoot+dir, unix.W_OK) != nil {
		mode &^= 0o222
	}
	return os.Chmod(newRoot+dir, mode)
}

// rebuild recreates dir without the entries that the plan replaces.
func (p *rootPlan) rebuild(dir string) error {
	entries, err := os.ReadDir(oldRoot + dir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(newRoot+dir, 0o755); err != nil {
		return err
	}
	if err := mountTmpfs(newRoot + dir); err != nil {
		return err
	}
	for _, e := range entries {
		path := filepath.Join(dir, e.Name())
		if p.files[path] != "" || p.binds[path] != "" || p.rebuilt[path] {
			continue
		}
		if err := copyEntry(path, e); err != nil && !errors.Is(err, fs.ErrNotExist) {
			p.warnf("the command cannot see %s: %v", path, err)
		}
	}
	return nil
}

func copyEntry(path string, e fs.DirEntry) error {
	if e.Type() != fs.ModeSymlink {
		return bind(oldRoot+path, newRoot+path, e.IsDir())
	}
	link, err := os.Readlink(oldRoot + path)
	if err != nil {
		return err
	}
	return os.Symlink(link, newRoot+path)
}

// bind creates the mount point if necessary.
func bind(source, target string, dir bool) (err error) {
	if dir {
		err = unix.Mkdir(target, 0o755)
	} else {
		err = unix.Mknod(target, unix.S_IFREG, 0)
	}
	if err != nil && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("create mount point: %w", err)
	}
	return mount(source, target, "", unix.MS_BIND|unix.MS_REC)
}

func mountTmpfs(dir string) error { return mount("tmpfs", dir, "tmpfs", unix.MS_NOSUID|unix.MS_NODEV) }

func mount(source, target, fstype string, flags uintptr) error {
	return os.NewSyscallError("mount", unix.Mount(source, target, fstype, flags, ""))
}
