package sidecar

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/files"
)

// replacedKeys are the settings of a service that the pod's network replaces.
var replacedKeys = strings.Fields("networks network_mode links external_links hostname domainname dns dns_search dns_opt mac_address")

// A model is the output of "docker compose config". Its dollar signs are doubled.
type model struct {
	Services map[string]service `yaml:"services"`
	Rest     map[string]any     `yaml:",inline"`
}

type service struct {
	Environment map[string]any `yaml:"environment,omitempty"`
	Labels      map[string]any `yaml:"labels,omitempty"`
	Volumes     []any          `yaml:"volumes,omitempty"`
	VolumesFrom []string       `yaml:"volumes_from,omitempty"`
	Ports       []any          `yaml:"ports,omitempty"`
	ExtraHosts  any            `yaml:"extra_hosts,omitempty"`
	Rest        map[string]any `yaml:",inline"`
}

// prepareCompose writes the whole model to file. An additional file could not remove the
// ports and networks of a service in every version of Compose.
func (j *Joined) prepareCompose(ctx context.Context, c *Command, env files.Environment, file io.Writer) (change Change, err error) {
	l := c.line
	var stderr strings.Builder
	config := exec.CommandContext(ctx, l.program[0], slices.Concat(l.program[1:], l.flags, []string{"config"})...)
	config.Stderr = &stderr
	text, err := config.Output()
	if err != nil {
		cause := cmp.Or(strings.Join(strings.Fields(stderr.String()), " "), err.Error())
		return change, errs.Errorf(codes.FailedPrecondition, "%s config: %s", strings.Join(l.program, " "), cause)
	}
	var m model
	if err := yaml.Unmarshal(text, &m); err != nil {
		return change, fmt.Errorf("parse the Compose model: %w", err)
	}
	j.Services, err = m.choose(l.rest, j.session.Workload)
	if err != nil {
		return change, err
	}
	for _, name := range j.Services {
		s := m.Services[name]
		if err := s.takeChange(&change); err != nil {
			return change, err
		}
		s.join(j.session.Info, env, func(format, hint string, names []string) {
			if len(names) > 0 {
				j.warn(errs.Errorf(codes.FailedPrecondition, "service %s %s: %s", name, format, render.Clean(strings.Join(names, ", "))).
					WithHint("%s", hint))
			}
		})
		m.Services[name] = s
	}
	j.Args = slices.Concat(l.program, replaceFiles(l.flags, j.file), []string{l.verb}, l.rest)
	return change, yaml.NewEncoder(file).Encode(m)
}

// choose returns the services that join: the one that is named like the workload, or else those
// among the arguments of the Compose command, or the only one.
func (m *model) choose(args []string, workload string) ([]string, error) {
	all := slices.Sorted(maps.Keys(m.Services))
	named := slices.DeleteFunc(slices.Clone(all), func(name string) bool { return !slices.Contains(args, name) })
	switch {
	case slices.Contains(all, workload):
		return []string{workload}, nil
	case len(named) > 0:
		return named, nil
	case len(all) == 1:
		return all, nil
	}
	return nil, render.Usagef("the Compose project has no service %s", workload).
		WithHint("name the service that joins the session, as in 'docker compose up SERVICE': one of %s", strings.Join(all, ", "))
}

// takeChange moves the ports and the host names of s to c.
func (s *service) takeChange(c *Change) (err error) {
	for _, port := range s.Ports {
		spec := fmt.Sprint(port)
		if long, ok := port.(map[string]any); ok {
			field := func(key string) any { return cmp.Or[any](long[key], "") }
			spec = fmt.Sprintf("%v:%v:%v/%v", field("host_ip"), field("published"), field("target"), field("protocol"))
		}
		err = cmp.Or(err, publish(c, spec))
	}
	switch hosts := s.ExtraHosts.(type) {
	case []any:
		for _, host := range hosts {
			err = cmp.Or(err, addHost(c, fmt.Sprint(host)))
		}
	case map[string]any:
		for name, address := range hosts {
			err = cmp.Or(err, addHost(c, fmt.Sprint(name, "=", address)))
		}
	}
	s.Ports, s.ExtraHosts = nil, nil
	return err
}

// join is the counterpart of [Info.RunFlags]. report receives the changes that the user may not expect.
func (s *service) join(info Info, env files.Environment, report func(problem, hint string, names []string)) {
	escape := strings.NewReplacer("$", "$$").Replace
	// Compose lists the default network for every service.
	networks, _ := s.Rest["networks"].(map[string]any)
	if _, hasDefault := networks["default"]; hasDefault && len(networks) == 1 {
		delete(s.Rest, "networks")
	}
	replaced := slices.DeleteFunc(slices.Clone(replacedKeys), func(key string) bool { return s.Rest[key] == nil })
	report("has the pod's network instead of its own settings", "it reaches the published ports of other services at "+HostName, replaced)
	for _, key := range append(replaced, "expose") {
		delete(s.Rest, key)
	}
	s.Rest = merge(map[string]any{"pid": "container:" + info.Name}, s.Rest, map[string]any{"network_mode": "container:" + info.Name})
	s.Labels = merge(s.Labels, map[string]any{SessionLabel: info.Name})
	s.VolumesFrom = append(s.VolumesFrom, "container:"+info.Name)
	for _, f := range info.Files {
		s.Volumes = append(s.Volumes, map[string]any{"type": "bind", "source": escape(f.Source), "target": escape(f.Target)})
	}
	toMap := func(pairs []string) map[string]any {
		variables := map[string]any{}
		for _, pair := range pairs {
			name, value, _ := strings.Cut(pair, "=")
			variables[name] = quoted(escape(value))
		}
		return variables
	}
	defaults := toMap(env.Defaults)
	maps.DeleteFunc(s.Environment, func(_ string, value any) bool { return value == nil }) // from the shell, which lacks them
	hidden := slices.DeleteFunc(slices.Sorted(maps.Keys(defaults)), func(name string) bool {
		own, set := s.Environment[name]
		return !set || quoted(fmt.Sprint(own)) == defaults[name]
	})
	report("overrides variables of the workload", "to use the workload's values, name them in --env of trivet run", hidden)
	s.Environment = merge(defaults, s.Environment, toMap(env.Overrides))
}

// A quoted is a string that is encoded with quotes. Without them, Compose takes values such as = and << for YAML's own.
type quoted string

// MarshalYAML implements [yaml.Marshaler].
func (q quoted) MarshalYAML() (any, error) {
	return &yaml.Node{Kind: yaml.ScalarNode, Style: yaml.DoubleQuotedStyle, Value: string(q)}, nil
}

// merge returns the union of layers, in which the last value wins.
func merge(layers ...map[string]any) map[string]any {
	all := map[string]any{}
	for _, layer := range layers {
		maps.Copy(all, layer)
	}
	return all
}

// replaceFiles returns the flags of Compose with file as the only one. The project keeps its
// directory, and with that its name.
func replaceFiles(flags []string, file string) (kept []string) {
	var dir string
	for i := 0; i < len(flags); i++ {
		name, value, hasValue := strings.Cut(flags[i], "=")
		switch {
		case name != "--file" && !strings.HasPrefix(name, "-f"):
			kept = append(kept, flags[i])
			continue
		case name != "--file" && name != "-f":
			value = flags[i][len("-f"):]
		case !hasValue:
			i++
			value = flags[i]
		}
		dir = cmp.Or(dir, filepath.Dir(value))
	}
	if !slices.ContainsFunc(kept, func(flag string) bool { return strings.HasPrefix(flag, "--project-directory") }) {
		kept = append(kept, "--project-directory", cmp.Or(dir, "."))
	}
	return append(kept, "--file", file)
}
