package files

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strings"

	"trivet/internal/output/outfile"
)

// maxNames is the number of variables that a message names.
const maxNames = 40

// ignoresCase is true if this system takes Path and PATH for one variable.
var ignoresCase = runtime.GOOS == "windows"

// localName returns a name that is equal for variables that this system cannot tell apart.
func localName(name string) string {
	if ignoresCase {
		return strings.ToUpper(name)
	}
	return name
}

// An Environment holds the NAME=VALUE pairs that a command gets besides its parent's variables.
type Environment struct {
	// Defaults yield to the parent's variables, because "X=1 trivet ..." is deliberate.
	Defaults []string
	// Overrides replace them.
	Overrides []string
}

// Environ returns the complete environment for a child of this process.
func (e Environment) Environ() []string {
	return (&exec.Cmd{Env: slices.Concat(e.Defaults, os.Environ(), e.Overrides)}).Environ() // the last value wins
}

// applyEnv writes the environment file and computes the command's environment.
func (l *Local) applyEnv(workload map[string]string) error {
	own := l.own
	for _, pair := range l.opts.overrides {
		name, value, _ := strings.Cut(pair, "=")
		own[name] = value
	}
	classified := l.classifyEnv(workload, own)
	l.reportOmitted(classified)
	l.warnUnknownNames(workload)
	env := classified.passed
	var fixed []string
	for _, name := range slices.Sorted(maps.Keys(own)) {
		fixed = append(fixed, name+"="+own[name])
	}
	if l.opts.envFile != "" {
		data, omitted := encodeEnv(l.opts.format(), slices.Concat(env, fixed))
		l.warnEnv(omitted, "left out of "+l.opts.envFile+", from which programs would misread them",
			"a .json file holds any name and any text, and a .sh file any value")
		if err := outfile.Write(nil, l.opts.envFile, bytes.NewReader(data), 0o600); err != nil {
			return fmt.Errorf("--env-file: %w", err)
		}
	}
	switch {
	case l.cfg.InContainer: // which has none of this machine's variables
		l.env = l.opts.splitEnv(env, fixed)
	case l.cfg.Command:
		l.env = l.opts.splitEnv(l.dropSameNames(env), fixed)
		l.warnLocallySet(l.env.Defaults)
	}
	return nil
}

// A classifiedEnv holds the workload's variables by their treatment, in the order of their names.
type classifiedEnv struct {
	// passed has NAME=VALUE pairs, and the other fields have names.
	passed                   []string
	ignored, modes, withheld []string
}

// classifyEnv decides the treatment of each workload variable that the user wants and that own does not override.
func (l *Local) classifyEnv(workload, own map[string]string) (env classifiedEnv) {
	overridden := map[string]bool{}
	for name := range own {
		overridden[localName(name)] = true
	}
	for _, name := range slices.Sorted(maps.Keys(workload)) {
		if overridden[localName(name)] || !l.opts.selects(name) {
			continue
		}
		switch chooseTreatment(name, workload[name], l.opts.allow) {
		case passed:
			value := workload[name]
			if l.cfg.Rewrite != nil {
				value = l.cfg.Rewrite(value)
			}
			env.passed = append(env.passed, name+"="+value)
		case ignored:
			env.ignored = append(env.ignored, name)
		case productionMode:
			env.modes = append(env.modes, name)
		case withheld:
			if !l.inherits(name, workload[name]) {
				env.withheld = append(env.withheld, name)
			}
		}
	}
	return env
}

// reportOmitted tells the user which variables the command does not get.
func (l *Local) reportOmitted(env classifiedEnv) {
	if len(env.ignored) > 0 {
		l.cfg.notef("ignored variables that describe the image: %s", joinNames(env.ignored, maxNames))
	}
	if len(env.modes) > 0 {
		l.notice = fmt.Sprintf("tools run in development mode; for the pod's production mode, add --env %s", strings.Join(env.modes, ","))
	}
	l.warnEnv(env.withheld, "withheld", "they can affect local programs; if you trust the workload, "+suggestFlags(env.withheld))
}

// warnUnknownNames reports the names in --env that can have no effect. A pattern may well match nothing.
func (l *Local) warnUnknownNames(workload map[string]string) {
	unknown := slices.DeleteFunc(slices.Concat(l.opts.allow, l.opts.exclude), func(name string) bool {
		_, exists := workload[name]
		return exists || len(workload) == 0 || strings.ContainsAny(name, `*?[\`)
	})
	l.warnEnv(unknown, "that --env names do not exist", "check their spelling")
}

// splitEnv makes overrides of fixed and of the workload's variables that --env names.
func (o *Options) splitEnv(workload, fixed []string) Environment {
	e := Environment{Overrides: fixed}
	for _, pair := range workload {
		if name, _, _ := strings.Cut(pair, "="); matchAny(o.allow, name) {
			e.Overrides = append(e.Overrides, pair)
		} else {
			e.Defaults = append(e.Defaults, pair)
		}
	}
	return e
}

// selects reports whether the user wants a workload variable, if it is safe.
func (o *Options) selects(name string) bool {
	if slices.Contains(o.allow, name) {
		return true // so that "*-,A" selects only A
	}
	// No pattern such as * is meant to include these.
	return !matchAny(o.exclude, name) && !slices.Contains([]string{"PATH", "HOME", "HOSTNAME"}, localName(name))
}

func (l *Local) warnLocallySet(env []string) {
	var dropped []string
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		if local, set := os.LookupEnv(name); set && local != value {
			dropped = append(dropped, name)
		}
	}
	slices.Sort(dropped)
	l.warnEnv(dropped, "overridden by local ones", "to use the workload's values, "+suggestFlags(dropped))
}

// dropSameNames returns the first of the pairs that have one [localName].
func (l *Local) dropSameNames(env []string) (kept []string) {
	values := map[string]string{}
	var dropped []string
	for _, pair := range env {
		name, value, _ := strings.Cut(pair, "=")
		if first, taken := values[localName(name)]; !taken {
			values[localName(name)], kept = value, append(kept, pair)
		} else if first != value {
			dropped = append(dropped, name)
		}
	}
	l.warnEnv(dropped, "hidden by others that differ only in case", "choose with --env NAME-, or read both from --env-file")
	return kept
}

// suggestFlags returns the flags that settle a warning about variables. The user may paste
// them into a shell, so it leaves out unusual names.
func suggestFlags(names []string) string {
	names = slices.DeleteFunc(slices.Clone(names), func(name string) bool { return !plainName.MatchString(name) || len(name) > 200 })
	list := cmp.Or(strings.Join(names[:min(len(names), maxNames)], ","), "NAME")
	return fmt.Sprintf("add --env %s; otherwise add --env %s- (both also work in trivet.yaml)", list, strings.ReplaceAll(list, ",", "-,"))
}

func (l *Local) warnEnv(names []string, cause, hint string) {
	if len(names) > 0 && !slices.Equal(names, l.warned[cause]) {
		l.warned[cause] = names
		l.cfg.Warn(warningf(reasonEnv, "workload environment variables %s: %s", cause, joinNames(names, maxNames)).WithHint("%s", hint))
	}
}

// inherits reports whether the command gets the same value from this process anyway. That is usual
// for a workload that the user has started on this machine, with DISPLAY or SSH_AUTH_SOCK.
func (l *Local) inherits(name, value string) bool {
	own, isSet := os.LookupEnv(name)
	return isSet && own == value && !l.cfg.InContainer && l.opts.envFile == ""
}
