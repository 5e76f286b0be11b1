package intercept

import (
	"cmp"
	"errors"
	"maps"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/config"
	"trivet/internal/output/render"
	"trivet/local/runsession/project"
	"trivet/local/session"
)

// A projectLoader merges a project file into the flags. The command line overrides an
// entry under "intercepts", which overrides the top level.
type projectLoader struct {
	file  *project.File
	flags *pflag.FlagSet // of the command
	// noIntercept limits the settings of a target to its namespace.
	noIntercept bool
	// skippedPort is set if noIntercept has overridden a port.
	skippedPort bool
	// applied lists the settings that took effect, as flags.
	applied []string
}

// loadTargets applies the project file, if there is one. notice describes the file's settings.
func (o *Options) loadTargets(a *cli.App, cmd *cobra.Command, job Invocation) (targets []*target, notice string, err error) {
	file, err := o.openProject(a)
	if err != nil {
		return nil, "", err
	}
	if file == nil {
		o.target.name, o.target.workload = o.name, job.Workload
		return []*target{&o.target}, "", nil
	}
	if err := o.checkFile(a, file, cmd.Root()); err != nil {
		return nil, "", err
	}
	l := &projectLoader{file: file, flags: cmd.Flags()}
	// "run web -- psql" must not take the traffic of web, in whichever directory it runs.
	l.noIntercept = job.PortOptional && job.Workload != "" && len(o.target.ports) == 0 && !o.target.replace && o.name == ""
	perTarget := new(target).newFlagSet()
	shared := slices.DeleteFunc(slices.Clone(file.Settings), func(s project.Setting) bool {
		return perTarget.Lookup(s.Name) != nil || !l.isRelevant(s.Name, job)
	})
	if err := l.apply(l.flags, shared); err != nil {
		return nil, "", err
	}
	entries, err := selectEntries(file, o.name, job.Workload)
	if err != nil {
		return nil, "", err
	}
	for _, entry := range entries {
		t, err := l.buildTarget(entry, job.Workload)
		if err != nil {
			return nil, "", err
		}
		targets = append(targets, t)
	}
	a.Flags.Namespace = cmp.Or(a.Flags.Namespace, commonNamespace(targets))
	return targets, l.formatNotice(), nil
}

func (l *projectLoader) formatNotice() string {
	notice := strings.TrimSuffix("using "+l.file.Path+": "+strings.Join(l.applied, " "), ": ")
	if l.skippedPort {
		notice += " (nothing is intercepted; omit the workload to use the file's ports)"
	}
	return notice
}

// isRelevant is false for a setting that is meant for other commands. As a flag, it would
// be an error.
func (l *projectLoader) isRelevant(name string, job Invocation) bool {
	usesEnv := job.RunsCommands() || l.isSet("env-file")
	switch name {
	case "env":
		return usesEnv
	case "volume":
		return job.Launch != nil || l.isSet("mount")
	}
	// A cluster that the user has named replaces the file's, by whichever flags.
	return !slices.Contains(clusterFlags, name) || !slices.ContainsFunc(clusterFlags, l.flags.Changed)
}

func (l *projectLoader) isSet(name string) bool {
	return l.flags.Changed(name) || slices.ContainsFunc(l.file.Settings, func(s project.Setting) bool { return s.Name == name })
}

// commonNamespace returns a namespace for the session, unless a target needs the context's.
func commonNamespace(targets []*target) string {
	if slices.ContainsFunc(targets, func(t *target) bool { return t.namespace == "" }) {
		return ""
	}
	return targets[0].namespace
}

// ProjectOptions holds the flags that select a project file and accept its sensitive settings.
type ProjectOptions struct {
	project string
	trust   bool
}

// annotationOnlyKey on a command names the only one of its flags that a project file sets. The others
// may mean something else than the keys of the same names.
const annotationOnlyKey = "trivet-project-only-key"

func (o *ProjectOptions) addFlags(f *pflag.FlagSet) {
	f.StringVar(&o.project, "project", "", "Read flags from this `file` instead of the nearest trivet.yaml, or from no file if 'none'")
	f.BoolVar(&o.trust, "trust", false, "Trust the sensitive settings in trivet.yaml; trivet asks again if they change")
	project.MarkCommandLineOnly(f, "project", "trust")
}

// AddFlagsForKey adds the flags to a command of which a project file can set only the flag key.
func (o *ProjectOptions) AddFlagsForKey(cmd *cobra.Command, key string) {
	o.addFlags(cmd.Flags())
	if cmd.Annotations == nil {
		cmd.Annotations = map[string]string{}
	}
	cmd.Annotations[annotationOnlyKey] = key
}

// ApplyKey sets that flag from the project file, unless the command line has set it. It returns a notice
// that describes the setting, or "" if there is none.
func (o *ProjectOptions) ApplyKey(a *cli.App, cmd *cobra.Command) (notice string, _ error) {
	file, err := o.openProject(a)
	if err != nil || file == nil {
		return "", err
	}
	return o.applyFirst(a, cmd, file, file.Settings)
}

// ApplyWorkloadKey is like ApplyKey, and takes the value that the file has for workload, or for any workload.
func (o *ProjectOptions) ApplyWorkloadKey(a *cli.App, cmd *cobra.Command, workload string) (notice string, _ error) {
	file, err := o.openProject(a)
	if err != nil || file == nil {
		return "", err
	}
	entries, err := selectEntries(file, "", workload)
	if err != nil {
		return "", err
	}
	settings := slices.Concat(entries[0].Settings, file.Settings)
	if named := workloadOf(file, entries[0]); named != "" && session.WorkloadName(named) != session.WorkloadName(workload) {
		settings = nil
	}
	return o.applyFirst(a, cmd, file, settings)
}

// applyFirst applies the first of some settings of file that has the command's key.
func (o *ProjectOptions) applyFirst(a *cli.App, cmd *cobra.Command, file *project.File, settings []project.Setting) (string, error) {
	key := cmd.Annotations[annotationOnlyKey]
	if cmd.Flags().Changed(key) {
		return "", nil
	}
	i := slices.IndexFunc(settings, func(s project.Setting) bool { return s.Name == key })
	if i < 0 { // the other settings need not be trusted, but the key may be misspelled
		return "", checkKeys(file, cmd.Root())
	}
	if err := o.checkFile(a, file, cmd.Root()); err != nil {
		return "", err
	}
	l := &projectLoader{file: file, flags: cmd.Flags()}
	err := l.apply(l.flags, settings[i:i+1])
	return l.formatNotice(), err
}

// checkFile returns an error unless the keys of file are valid, and the user trusts its sensitive settings.
func (o *ProjectOptions) checkFile(a *cli.App, file *project.File, root *cobra.Command) error {
	if err := checkKeys(file, root); err != nil {
		return err
	}
	if o.trust {
		if err := grantTrust(a, file, listSensitive(file, root)); err != nil {
			return err
		}
	}
	return checkTrust(a, file, root)
}

// openProject returns nil if no file applies.
func (o *ProjectOptions) openProject(a *cli.App) (*project.File, error) {
	path := o.project
	if dir, err := os.Getwd(); err == nil && path == "" {
		path = project.Find(dir)
	}
	if path == "" || path == "none" {
		return nil, nil
	}
	return project.Load(path, func(name string) string {
		if name == "USER" { // Windows and many containers do not set it
			account, _, _ := strings.Cut(client.UserName(a.Getenv), "@")
			return cmp.Or(a.UserName(), account)
		}
		return a.Getenv(name)
	})
}

// newFlagSet returns the flags that an entry under "intercepts" may set.
func (t *target) newFlagSet() *pflag.FlagSet {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	t.addFlags(f)
	f.StringVar(&t.namespace, "namespace", "", "")
	f.StringVar(&t.workload, "workload", "", "")
	cli.ApplyFlagRules(f)
	return f
}

// ProjectKeys returns all known keys, and for each whether a project file may set it.
func ProjectKeys(root *cobra.Command) map[string]bool {
	allowed := map[string]bool{"command": false, "intercepts": true}
	root.PersistentFlags().VisitAll(func(f *pflag.Flag) { allowed[f.Name] = false })
	for name, f := range projectFlags(root) {
		allowed[name] = f.Annotations[project.AnnotationCommandLineOnly] == nil && name != "help"
	}
	return allowed
}

// clusterFlags are the global flags that select a cluster.
var clusterFlags = []string{"context", "kubeconfig", "kube-context", "manager-namespace", "server"}

// projectFlags returns the flags of all commands that read project files, which share one
// file, and the global flags that such a file may set.
func projectFlags(root *cobra.Command) map[string]*pflag.Flag {
	flags, global := map[string]*pflag.Flag{}, root.PersistentFlags()
	collectFlags(root, flags)
	flags["workload"] = new(target).newFlagSet().Lookup("workload") // an argument on the command line
	project.MarkSensitive(global, clusterFlags...)
	project.MarkPath(global, "kubeconfig")
	global.VisitAll(func(f *pflag.Flag) {
		delete(flags, f.Name)
		if f.Name == "namespace" || slices.Contains(clusterFlags, f.Name) {
			flags[f.Name] = f
		}
	})
	return flags
}

// IsInterceptKey reports whether an entry under "intercepts" may set key.
func IsInterceptKey(key string) bool { return new(target).newFlagSet().Lookup(key) != nil }

// checkKeys checks the whole file, including the parts that this command does not use.
func checkKeys(file *project.File, root *cobra.Command) error {
	allowed, settings := ProjectKeys(root), slices.Clone(file.Settings)
	for _, entry := range file.Intercepts {
		settings = append(settings, entry.Settings...)
	}
	for i, s := range settings {
		switch ok, known := allowed[s.Name]; {
		case !known:
			if similar := config.Closest(s.Name, slices.Sorted(maps.Keys(allowed))); similar != "" {
				return s.Errorf("unknown key %q; did you mean %q?", s.Name, similar)
			}
			return s.Errorf("unknown key %q", s.Name).WithHint("keys are the long names of flags; use --project none to ignore the file")
		case !ok:
			return s.Errorf("a project file cannot set %s", s.Name).WithHint("remove it, and pass it on the command line")
		case i >= len(file.Settings) && !IsInterceptKey(s.Name):
			return s.Errorf("%s applies to the whole command", s.Name).WithHint("move it to the top level")
		}
	}
	return nil
}

func collectFlags(cmd *cobra.Command, flags map[string]*pflag.Flag) {
	if key := cmd.Annotations[annotationOnlyKey]; key != "" {
		flags[key] = cmd.Flags().Lookup(key)
	} else if cmd.Flags().Lookup("trust") != nil {
		cmd.Flags().VisitAll(func(f *pflag.Flag) { flags[f.Name] = f })
	}
	for _, sub := range cmd.Commands() {
		collectFlags(sub, flags)
	}
}

// selectEntries returns the entry with the given name, else the entries of the given workload,
// else all. An intercept that the file does not list gets an empty entry.
func selectEntries(file *project.File, name, workload string) ([]project.Intercept, error) {
	var selected []project.Intercept
	for _, entry := range file.Intercepts {
		ofWorkload := workload == "" || session.WorkloadName(workload) == session.WorkloadName(workloadOf(file, entry))
		if entry.Name == name || (name == "" && ofWorkload) {
			selected = append(selected, entry)
		}
	}
	switch {
	case len(selected) > 0:
		return selected, nil
	case workload == "" && len(file.Intercepts) > 0:
		names := render.Map(file.Intercepts, func(e project.Intercept) string { return e.Name })
		return nil, render.Usagef("%s has no intercept %q", file.Path, name).
			WithHint("use one of %s, or name a workload", strings.Join(names, ", "))
	}
	return []project.Intercept{{Name: name}}, nil
}

func workloadOf(file *project.File, entry project.Intercept) string {
	for _, s := range slices.Concat(entry.Settings, file.Settings) {
		if s.Name == "workload" {
			values, _ := s.Values() // reported if the entry is used
			return strings.Join(values, "")
		}
	}
	return entry.Name
}

func (l *projectLoader) buildTarget(entry project.Intercept, workload string) (t *target, err error) {
	t = &target{name: entry.Name}
	flags := t.newFlagSet()
	err = l.copyCommandLine(flags)
	if workload != "" {
		err = errors.Join(err, flags.Set("workload", workload))
	}
	for _, settings := range [][]project.Setting{entry.Settings, l.file.Settings} {
		// --all and the conditions exclude each other, so either overrides the other.
		hasConditions := slices.ContainsFunc(conditionFlags, flags.Changed)
		isOverridden := func(s project.Setting) bool {
			if l.noIntercept {
				l.skippedPort = l.skippedPort || s.Name == "port"
				return s.Name != "namespace"
			}
			return (s.Name == "all" && hasConditions) || (t.filter.all && slices.Contains(conditionFlags, s.Name))
		}
		err = cmp.Or(err, l.apply(flags, slices.DeleteFunc(slices.Clone(settings), isOverridden)))
	}
	if len(l.file.Intercepts) > 0 {
		t.workload = cmp.Or(t.workload, entry.Name)
	}
	return t, err
}

// copyCommandLine sets the flags of a target to the values that the user has given.
func (l *projectLoader) copyCommandLine(flags *pflag.FlagSet) (err error) {
	flags.VisitAll(func(to *pflag.Flag) {
		from := l.flags.Lookup(to.Name)
		if from == nil || !from.Changed {
			return
		}
		to.Changed = true
		if list, ok := from.Value.(pflag.SliceValue); ok {
			err = errors.Join(err, to.Value.(pflag.SliceValue).Replace(list.GetSlice()))
		} else {
			err = errors.Join(err, to.Value.Set(from.Value.String()))
		}
	})
	return err
}

// apply sets the flags that are not set yet.
func (l *projectLoader) apply(flags *pflag.FlagSet, settings []project.Setting) error {
	for _, s := range settings {
		flag := flags.Lookup(s.Name)
		if flag == nil || flag.Changed {
			continue
		}
		values, err := s.Apply(flag, checkValue)
		if err != nil {
			return err
		}
		for _, value := range values {
			if s.Name == "env" {
				value, _, _ = strings.Cut(value, "=")
			} else if s.ReadsCredential() {
				value = "..."
			}
			l.applied = append(l.applied, "--"+s.Name+"="+value)
		}
	}
	return nil
}

// checkValue finds mistakes while their position is known.
func checkValue(flag, value string) (err error) {
	switch flag {
	case "port":
		_, err = parsePort(value)
	case "header":
		_, _, err = splitHeader(value)
	}
	return err
}
