package sandbox

import (
	"io/fs"
	"slices"
	"strings"
)

// containerFlags are needed together: with only one, the next attempt would fail on the other.
const containerFlags = "--device " + tunPath + " --security-opt seccomp=unconfined"

// suggestRemedy returns the hint for the error of [Check]. root is the root directory.
func suggestRemedy(root fs.FS, err error) string {
	begins := func(path, prefix string) bool {
		data, err := fs.ReadFile(root, path)
		return err == nil && strings.HasPrefix(string(data), prefix)
	}
	inContainer := slices.ContainsFunc([]string{".dockerenv", "run/.containerenv"}, func(path string) bool { return begins(path, "") })
	switch {
	case strings.Contains(err.Error(), tunPath+": permission denied"):
		// The device exists, so a container has it already.
		return "an administrator can run 'chmod 0666 " + tunPath + "'"
	case begins("proc/self/attr/current", "docker-default"):
		return "for namespaces, start this container with " + containerFlags +
			" --security-opt apparmor=unconfined (runArgs in devcontainer.json)"
	case inContainer:
		return "for namespaces, start this container with " + containerFlags + " (runArgs in devcontainer.json)"
	case begins("proc/sys/kernel/apparmor_restrict_unprivileged_userns", "1"):
		return "AppArmor restricts user namespaces; install the profile deploy/apparmor/trivet as described in docs/guides/run.md"
	case strings.Contains(err.Error(), tunPath):
		return tunPath + " must exist with mode 0666; a container needs " + containerFlags
	}
	return "allow unprivileged user namespaces (sysctl user.max_user_namespaces, kernel.unprivileged_userns_clone); " +
		"a container needs " + containerFlags
}
