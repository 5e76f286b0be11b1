package sandbox

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A buildDaemon is a server that a build tool leaves running, and that starts programs for
// later builds in whichever namespaces it was born. A sandbox therefore has its own.
type buildDaemon struct {
	// variable gets value appended, after separator, which keeps the tool from sharing a
	// daemon with the outside. DIR stands for the sandbox's directory. Without a separator,
	// value replaces the variable.
	variable, separator, value string
	// argument is one by which the daemon's process can be recognized.
	argument string
}

var buildDaemons = []buildDaemon{
	{"GRADLE_OPTS", " ", "-Dorg.gradle.daemon.registry.base=DIR/gradle", "org.gradle.launcher.daemon.bootstrap.GradleDaemon"},
	{"MVND_DAEMON_STORAGE", "", "DIR/mvnd", "-Dmvnd.daemonStorage=DIR/mvnd"},
	{"BAZELRC", ",", "DIR/bazelrc", "-Dtrivet.session=DIR"},
}

// writeBazelrc makes Bazel replace a server of the other side, as it does whenever a
// startup option differs. A second server would need a second copy of all outputs.
func writeBazelrc(dir string) error {
	return os.WriteFile(filepath.Join(dir, "bazelrc"), []byte("startup --host_jvm_args=-Dtrivet.session="+dir+"\n"), 0o600)
}

// SeparateDaemons returns env with the settings that make build tools use daemons of the
// sandbox in dir. It also returns the arguments that mark those daemons, which should
// outlive a command so that the next one finds them. They end with the sandbox.
func SeparateDaemons(dir string, env []string) (_, arguments []string) {
	env = slices.Clone(env)
	for _, d := range buildDaemons {
		value := strings.ReplaceAll(d.value, "DIR", dir)
		for _, entry := range slices.Backward(env) { // the last entry counts
			if old, ok := strings.CutPrefix(entry, d.variable+"="); ok {
				if old != "" && d.separator != "" {
					value = old + d.separator + value
				}
				break
			}
		}
		env = append(env, d.variable+"="+value)
		arguments = append(arguments, strings.ReplaceAll(d.argument, "DIR", dir))
	}
	return env, arguments
}
