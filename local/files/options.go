package files

import (
	"cmp"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"trivet/internal/output/outfile"
	"trivet/internal/output/render"
)

// Options holds the flags for the environment and the volumes.
type Options struct {
	container, envFile, mount string
	envFlags, volumeFlags     []string

	// Validate sorts the values of --env and --volume into these.
	overrides, allow, exclude []string
	volumes, skipVolumes      []string
}

// AddFlags registers the flags.
func (o *Options) AddFlags(f *pflag.FlagSet) {
	f.StringVarP(&o.container, "container", "c", "",
		"Use the container with this `name` (default: the one with the port, or else kubectl's default)")
	f.StringArrayVarP(&o.envFlags, "env", "e", nil,
		"Set a variable with `NAME=VALUE`. Pass 'NAME' to always use the pod's value, or 'NAME-' to omit the variable (repeatable)")
	f.StringVar(&o.envFile, "env-file", "",
		"Write the pod's environment to this `file`, which must not be your own: .json, .sh, or else dotenv")
	f.StringVar(&o.mount, "mount", "", "Keep a copy of the container's volumes in this empty `directory`")
	f.StringArrayVar(&o.volumeFlags, "volume", nil,
		"Include the volume at `PATH`, if trivet would skip it. To exclude a directory, add a hyphen, as in '/data-' (repeatable)")
}

// OnlyExcludes reports whether a value of --env or --volume only leaves things out.
func OnlyExcludes(value string) bool {
	includes := func(item string) bool { return !strings.HasSuffix(item, "-") }
	return !strings.Contains(value, "=") && !slices.ContainsFunc(splitList(value), includes)
}

func splitList(value string) []string { return strings.Split(value, ",") }

// Container returns the value of --container.
func (o *Options) Container() string { return o.container }

// Validate parses the flags, and returns a usage error for those that are malformed or would
// have no effect.
func (o *Options) Validate(hasCommand bool) error {
	switch {
	case len(o.envFlags) > 0 && !hasCommand && o.envFile == "":
		return render.Usagef("--env requires --env-file or a command after --")
	case len(o.volumeFlags) > 0 && !hasCommand && o.mount == "":
		return render.Usagef("--volume requires --mount")
	}
	return cmp.Or(o.parseEnv(), o.validateEnvFile(), o.parseVolumes())
}

// parseEnv accepts NAME=VALUE, and lists of patterns such as "A,B_*,C-".
func (o *Options) parseEnv() error {
	for _, value := range o.envFlags {
		if strings.Index(value, "=") > 0 {
			o.overrides = append(o.overrides, value)
			continue
		}
		for _, item := range splitList(value) {
			pattern, excluded := strings.CutSuffix(item, "-")
			_, err := path.Match(pattern, "") // it reports a malformed pattern whatever the name is
			switch {
			case err != nil || pattern == "" || strings.Contains(pattern, "="):
				return render.Usagef("invalid --env %q: must be NAME=VALUE, NAME or NAME-", value).
					WithHint("the last two may have a *, as in 'AWS_*-'")
			case excluded:
				o.exclude = append(o.exclude, pattern)
			default:
				o.allow = append(o.allow, pattern)
			}
		}
	}
	return nil
}

func (o *Options) validateEnvFile() error {
	if o.envFile == "" {
		return nil
	}
	return cmp.Or(outfile.RefuseStdout("--env-file", o.envFile), outfile.Check(o.envFile))
}

func (o *Options) parseVolumes() error {
	// Telepresence accepts these values. As paths, they would put Secrets in the working directory.
	if name := filepath.Base(o.mount); name == "true" || name == "false" {
		return render.Usagef("--mount takes a directory, not %q", name).
			WithHint("name an empty directory or omit --mount; to run a command without volumes, use --volume /-")
	}
	for _, value := range slices.Concat(render.Map(o.volumeFlags, splitList)...) {
		switch name, excluded := strings.CutSuffix(value, "-"); {
		case !path.IsAbs(name):
			return render.Usagef("invalid --volume %q: must be an absolute path in the container", value)
		case excluded:
			o.skipVolumes = append(o.skipVolumes, path.Clean(name))
		default:
			o.volumes = append(o.volumes, path.Clean(name))
		}
	}
	if o.mount == "" {
		return nil
	}
	if err := checkCopyDir(o.mount); err != nil {
		return badMount(err)
	}
	return outfile.RefuseStdout("--mount", o.mount)
}

func badMount(err error) error {
	return render.Usagef("invalid --mount: %w", err).WithHint("name a new or empty directory")
}
