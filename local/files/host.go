package files

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
)

// maxLinks is the number of symbolic links that Linux follows in one path.
const maxLinks = 40

// systemDirs hold programs, libraries and the interfaces of the system.
var systemDirs = strings.Fields(`/bin /sbin /lib /lib32 /lib64 /libx32 /usr /boot /dev /proc /sys /nix /gnu /snap
	/home/linuxbrew /run/user /run/systemd /run/nscd /run/current-system /var/db`)

// dataDirs are conventional places for applications' files inside systemDirs.
var dataDirs = []string{"/usr/src", "/usr/app", "/usr/share/nginx/html"}

// etcNames matches the well-known entries of /etc that configure loaders, shells, trust and name
// resolution as soon as they exist.
var etcNames = strings.Fields(`ld.so* ld-* profile* bash* zsh* gitconfig ssh ssl pki ca-certificates*
	nsswitch.conf hosts resolv.conf passwd group`)

// scratchDirs holds patterns for the volumes that give a container room to write, or describe its
// machine. A local program does as well with this machine's.
var scratchDirs = strings.Fields(`/tmp /var/tmp /run /var/run /dev/* /var/log /var/log/* /var/cache /var/cache/*
	/.cache /.npm /root/.cache /root/.npm /home/*/.cache /home/*/.npm /etc/localtime /etc/timezone /usr/share/zoneinfo /var/run/datadog`)

// isSystemPath reports whether a volume at name would replace or configure a system's programs.
func isSystemPath(name string) bool {
	inside := func(dir string) bool { return isWithin(name, dir) }
	if slices.ContainsFunc(dataDirs, inside) {
		return false
	}
	entry, _, _ := strings.Cut(strings.TrimPrefix(name, "/etc/"), "/")
	return name == "/etc" || matchAny(etcNames, entry) || overlapsAny(name, systemDirs)
}

// overlapsAny reports whether name is inside one of dirs, or contains one.
func overlapsAny(name string, dirs []string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return isWithin(name, dir) || isWithin(dir, name) })
}

// findImageObjection returns the reason not to show a volume at name in a container, or "".
func findImageObjection(name string) string {
	switch {
	case slices.Contains(scratchDirs, name):
		return "the image has that directory"
	case isSystemPath(name):
		return "the image's programs may load code or configuration from there"
	}
	return ""
}

// findObjection returns the reason not to show a volume at name on this machine, where name
// resolves to target, or "".
func findObjection(name, target string) string {
	switch {
	case !isVacant(target) || target == "/tmp" || isWithin(resolveLinks(os.TempDir()), target):
		return "it would hide local files"
	case isSystemPath(name), isSystemPath(target), overlapsAny(target, listUserDirs()):
		return "local programs may load code or configuration from there"
	}
	return ""
}

// listUserDirs returns the home directory and the working directory, without symbolic links.
func listUserDirs() (dirs []string) {
	workDir, _ := os.Getwd() // empty if it is gone
	for _, dir := range []string{os.Getenv("HOME"), workDir} {
		// Both are often the root directory in a container, which would rule out every volume.
		if path.IsAbs(dir) && path.Clean(dir) != "/" {
			dirs = append(dirs, resolveLinks(dir))
		}
	}
	return dirs
}

// isVacant reports whether name is known to be missing or an empty directory.
func isVacant(name string) bool {
	if info, err := os.Lstat(name); err != nil || !info.IsDir() {
		return errors.Is(err, fs.ErrNotExist)
	}
	dir, err := os.Open(name)
	if err != nil {
		return false
	}
	defer dir.Close()
	_, err = dir.Readdirnames(1)
	return errors.Is(err, io.EOF)
}

// resolveLinks is like [filepath.EvalSymlinks] for an absolute path that need not exist.
// It also follows dangling links.
func resolveLinks(name string) string {
	resolved, rest := "/", strings.Split(name, "/")
	for links := 0; len(rest) > 0; {
		next := path.Join(resolved, rest[0])
		rest = rest[1:]
		target, err := os.Readlink(next)
		if err != nil || links == maxLinks {
			resolved = next
			continue
		}
		links++
		if path.IsAbs(target) {
			resolved = "/"
		}
		rest = append(strings.Split(target, "/"), rest...)
	}
	return resolved
}
