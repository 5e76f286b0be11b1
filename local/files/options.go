package files

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"strings"

	"github.com/spf13/pflag"

	"trivet/internal/render"
)

// Options holds the flags for the environment and the volumes.
type Options struct {
	container                          string
	envFile, envFormat                 string
	include, exclude, allow, overrides []string
	mount                              string
	volumes, skipVolumes               []string
}

// AddFlags registers the flags.
func (o *Options) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.container, "container", "", "Use the container with this `name` (default: the one that has the port, else as kubectl chooses)")
	f.StringVar(&o.envFile, "env-file", "", "Write the workload's environment to this `file`")
	f.StringVar(&o.envFormat, "env-format", "", "The `format` of --env-file: dotenv, json, shell or docker (default by extension)")
	f.StringSliceVar(&o.include, "env-include", nil, "Use only the workload variables that match these `patterns`")
	f.StringSliceVar(&o.exclude, "env-exclude", nil, "Ignore the workload variables that match these `patterns`")
	f.StringArrayVar(&o.overrides, "env", nil, "Set a variable as `NAME=VALUE` (repeatable)")
	f.StringSliceVar(&o.allow, "allow-env", nil, "Use workload variables that match these `patterns` even if unsafe or set locally")
	f.StringVar(&o.mount, "mount", "", "Keep a copy of the container's volumes in this empty `directory`")
	f.StringSliceVar(&o.volumes, "volume", nil, "Use the volumes at these `paths` even if they are skipped by default")
	f.StringSliceVar(&o.skipVolumes, "skip-volume", nil, "Ignore the volumes and files at or below these `paths`")
}

// Container returns the value of --container.
func (o *Options) Container() string { return o.container }

// Validate returns a usage error for flags that are malformed or would have no effect.
func (o *Options) Validate(hasCommand bool) error {
	for _, flag := range []struct {
		name   string
		values []string
	}{{"env-include", o.include}, {"env-exclude", o.exclude}, {"allow-env", o.allow}, {"env", o.overrides}} {
		for _, value := range flag.values {
			if !hasCommand && o.envFile == "" {
				return render.Usagef("--%s requires --env-file or a command after --", flag.name)
			}
			if flag.name == "env" {
				if strings.Index(value, "=") < 1 {
					return render.Usagef("invalid --env %q: must be NAME=VALUE", value)
				}
			} else if _, err := path.Match(value, ""); err != nil {
				// Match reports a malformed pattern whatever the name is.
				return render.Usagef("invalid --%s %q: %w", flag.name, value, err)
			}
		}
	}
	return cmp.Or(o.validateEnvFile(), o.validateVolumes(hasCommand))
}

func (o *Options) validateEnvFile() error {
	switch {
	case o.envFile == "" && o.envFormat != "":
		return render.Usagef("--env-format requires --env-file")
	case o.envFile == "":
		return nil
	case o.format() != formatJSON && lineFormats[o.format()] == nil:
		return render.Usagef("invalid --env-format %s: must be one of dotenv, json, shell, docker", o.envFormat)
	}
	if _, err := os.Stat(filepath.Dir(o.envFile)); err != nil {
		return render.Usagef("invalid --env-file: %w", err)
	}
	if info, err := os.Stat(o.envFile); err == nil && !info.Mode().IsRegular() {
		return render.Usagef("invalid --env-file: %s is not a regular file", o.envFile)
	}
	return nil
}

func (o *Options) validateVolumes(hasCommand bool) error {
	// Telepresence accepts these values. As paths, they would put Secrets in the working directory.
	if name := filepath.Base(o.mount); name == "true" || name == "false" {
		return render.Usagef("--mount takes a directory, not %q", name).
			WithHint("name an empty directory or omit --mount; to run a command without volumes, use --skip-volume /")
	}
	for _, list := range [][]string{o.volumes, o.skipVolumes} {
		for i, name := range list {
			if !path.IsAbs(name) {
				return render.Usagef("invalid volume %q: must be an absolute path in the container", name)
			}
			if o.mount == "" && !hasCommand {
				return render.Usagef("--volume and --skip-volume require --mount")
			}
			list[i] = path.Clean(name)
		}
	}
	if o.mount == "" {
		return nil
	}
	if err := checkCopyDir(o.mount); err != nil {
		return badMount(err)
	}
	return nil
}

func badMount(err error) error {
	return render.Usagef("invalid --mount: %w", err).WithHint("name a new or empty directory")
}
