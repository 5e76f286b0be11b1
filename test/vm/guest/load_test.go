//go:build e2e

package guest

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path"
	"strings"
	"testing"

	"trivet/internal/feature"
	"trivet/internal/module/modbundle"
	"trivet/internal/sys/netns"
	"trivet/modules"
	"trivet/node/module/ebpf"
	"trivet/node/observe/pods/tasks"
	"trivet/node/observe/profiler/sampler"
	"trivet/node/traffic/probes/tracer"
	"trivet/node/traffic/sourceip"
	"trivet/node/traffic/steal/sklookup"
	"trivet/node/traffic/takeover"
)

// A loader loads the objects of one package as a node does. The end of the process releases them.
type loader struct {
	feature string
	load    func(pod *netns.Handle) error
}

var loaders = map[string]loader{
	"node/traffic/steal/sklookup": {feature.Intercepts, func(*netns.Handle) error { return sklookup.Probe() }},
	"node/traffic/takeover":       {feature.Takeover, func(*netns.Handle) error { return onlyError(takeover.NewWatcher()) }},
	"node/traffic/sourceip":       {feature.CallerAddress, func(*netns.Handle) error { return new(sourceip.Rewriter).Prepare() }},
	"node/traffic/probes/tracer": {feature.HealthProbes, func(pod *netns.Handle) error {
		return onlyError(tracer.Start(tracer.Config{Pod: pod}))
	}},
	"node/observe/pods/tasks": {feature.Profiles, func(*netns.Handle) error { return onlyError(tasks.Start()) }},
	// A library has the unwinder's object. The empty input ends the worker once it has started.
	"node/observe/profiler/sampler": {feature.Profiles, func(*netns.Handle) error { return sampler.Run(context.Background(), os.Stdin) }},
	"modules":                       {feature.Modules, loadModules},
}

func onlyError[T any](_ T, err error) error { return err }

func load(pkg string) error {
	pod, err := netns.New()
	if err != nil {
		return err
	}
	return loaders[pkg].load(pod)
}

// An idleHost attaches no uprobes.
type idleHost struct{ ebpf.Host }

func (idleHost) ShareCounter(int) error                           { return nil }
func (idleHost) ShareMarks(int) error                             { return nil }
func (idleHost) Attach(modbundle.Program, int) (io.Closer, error) { return nil, nil }

func loadModules(*netns.Handle) error {
	l := ebpf.NewLoader()
	l.Host = idleHost{}
	for _, name := range modules.Names() {
		b, err := modules.Bundle(name)
		if err != nil {
			return err
		}
		if b.Manifest.IgnoresTLS() {
			b.Manifest.Params = map[string]modbundle.Literal{modbundle.TLSParam: "true"}
		}
		p, err := l.Load(b)
		if err == nil {
			// Load tolerates the refusal of a program that has a fallback, or is one.
			err = errors.Join(p.CheckTargets(), p.Close())
		}
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

func TestLoaders(t *testing.T) {
	requireVM(t)
	if len(plan.Objects) == 0 {
		t.Error("the host has found no objects")
	}
	for _, object := range plan.Objects {
		if _, ok := loaders[path.Dir(object)]; !ok && !strings.HasPrefix(object, "modules/") {
			t.Errorf("nothing loads %s; add its package to loaders", object)
		}
	}
	for pkg, l := range loaders {
		t.Run(path.Base(pkg), func(t *testing.T) {
			args := append(confined(plan.Capabilities), os.Args[0], "load", pkg)
			out, err := exec.Command(args[0], args[1:]...).CombinedOutput()
			checkOutcome(t, l.feature, err == nil, string(out))
		})
	}
}
