//go:build linux

package chaos

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/dev/launch"
)

// awaitModel waits until the installation matches the model. Traffic comes last, so that
// it is judged in the settled state.
func (r *run) awaitModel(ctx context.Context) error {
	checks := []action{r.eventually(CheckStatus, r.checkStatus)}
	if r.hasQuorum() {
		checks = append(checks,
			r.eventually(CheckStatus, r.checkIntercepts),
			r.eventually(CheckStatus, r.checkModules),
			r.eventually(CheckWrites, r.checkKeys),
		)
	}
	checks = append(checks, r.eventually(CheckPrograms, r.checkPrograms), r.eventually(CheckSteering, r.checkSteering), r.awaitTraffic)
	return sequence(ctx, checks...)
}

// awaitRepaired waits until nothing is wrong, and then stops permitting damage.
func (r *run) awaitRepaired(ctx context.Context) error {
	recorded := func(context.Context) error {
		for _, n := range r.nodesIn(nodeUp) {
			if pids := n.readChildren(); slices.Contains(slices.Collect(maps.Values(pids)), 0) {
				return fmt.Errorf("%s lacks a PID file: %v", n.Name, pids)
			}
		}
		return nil
	}
	err := sequence(ctx, r.awaitServers, r.eventually(CheckDoctor, r.checkDoctor), r.awaitModel, r.awaitSink,
		r.eventually(CheckStatus, r.checkFallbackReports), r.eventually(CheckProcesses, recorded))
	if err != nil {
		return err
	}
	r.forbidDamage()
	for _, n := range r.nodes {
		n.mayLoseEvents = false
		if n.children == nil {
			n.children = n.readChildren()
		}
	}
	for _, s := range r.servers {
		s.mayExit = false
	}
	return r.checkProcesses()
}

func (r *run) checkDoctor(ctx context.Context) error {
	if out := r.runAs(ctx, r.operator, "doctor"); out.code != 0 {
		return errors.New(out.String())
	}
	return nil
}

// diagnoses returns an action that waits until doctor exits 1 with a critical finding of
// the given check that names the subject.
func (r *run) diagnoses(check, subject string) action {
	return r.diagnosesAs(r.operator, check, subject)
}

func (r *run) diagnosesAs(u *user, check, subject string) action {
	want := fmt.Sprintf("exit 1 and a critical %q finding for %q", check, subject)
	isCritical := func(f finding, code int) bool { return code == 1 && f.Level == "critical" && f.Check == check }
	return r.eventually(CheckDoctor, r.hasFinding(u, want, subject, isCritical))
}

// notices returns an action that waits until doctor has any complaint that names the subject.
func (r *run) notices(subject string) action {
	isComplaint := func(f finding, _ int) bool { return f.Level != "ok" }
	return r.eventually(CheckDoctor, r.hasFinding(r.operator, fmt.Sprintf("a finding for %q", subject), subject, isComplaint))
}

type finding struct{ Target, Check, Level, Message, Hint string }

// hasFinding returns a probe that runs doctor as u. want describes the finding that matches.
func (r *run) hasFinding(u *user, want, subject string, matches func(f finding, exitCode int) bool) action {
	return func(ctx context.Context) error {
		var report struct{ Items []finding }
		out := r.runAs(ctx, u, "doctor", "-o", "json")
		if err := out.parse(&report); err != nil {
			return err
		}
		var others []string
		for _, f := range report.Items {
			text := fmt.Sprintf("%s %s %s: %s", f.Level, f.Target, f.Check, f.Message)
			if matches(f, out.code) && f.Hint != "" && strings.Contains(text, subject) {
				r.logf("  doctor: %s", text)
				return nil
			}
			if f.Level != "ok" {
				others = append(others, text)
			}
		}
		return fmt.Errorf("want %s; got exit %d and %q", want, out.code, others)
	}
}

// checkStatus compares "trivet status" with the model.
func (r *run) checkStatus(ctx context.Context) error {
	var status struct {
		Leader  string
		Servers []struct {
			Name, Address string
			Reachable     bool
		}
		Nodes []struct {
			Name      string
			Connected bool
		}
	}
	out := r.query(ctx, "status")
	if err := out.parse(&status); err != nil {
		return err
	}
	got, want := map[string]bool{"leader": status.Leader != ""}, map[string]bool{"leader": r.hasQuorum()}
	for _, s := range status.Servers {
		got[s.Name+"@"+s.Address] = s.Reachable
	}
	for _, s := range r.servers {
		want[s.Name+"@"+s.Config.Advertise] = !s.down
	}
	if r.hasQuorum() {
		for _, n := range status.Nodes {
			got[n.Name] = n.Connected
		}
		for _, n := range r.nodes {
			want[n.Name] = n.state == nodeUp
		}
	}
	if out.code == 0 && slices.Contains(slices.Collect(maps.Values(want)), false) {
		return fmt.Errorf("status exits 0 in the state %v", want)
	}
	return compareReport("status", got, want)
}

// checkIntercepts checks that exactly the intercepts of waking users are listed as active.
func (r *run) checkIntercepts(ctx context.Context) error {
	var list struct {
		Items []struct {
			Intercepts []struct{ Name, Disposition string }
		}
	}
	if err := r.query(ctx, "list", "-A").decode(&list); err != nil {
		return err
	}
	got, want := map[string]int{}, map[string]int{}
	for _, w := range list.Items {
		for _, i := range w.Intercepts {
			if i.Disposition == "ACTIVE" {
				got[i.Name]++
			}
		}
	}
	for _, u := range r.users {
		if u.port != 0 && !u.asleep {
			want[u.name]++
		}
	}
	return compareReport("list", got, want)
}

// checkModules checks the versions that "module list" shows as running.
func (r *run) checkModules(ctx context.Context) error {
	var list struct {
		Items []struct {
			Name, Version string
			Nodes         []struct{ Node, State string }
		}
	}
	if err := r.query(ctx, "module", "list").decode(&list); err != nil {
		return err
	}
	got, want := map[string]string{}, map[string]string{}
	for _, m := range list.Items {
		for _, n := range m.Nodes {
			if n.State == "running" {
				got[m.Name+"@"+n.Node] = m.Version
			}
		}
	}
	for _, n := range r.nodesIn(nodeUp) {
		want[ledgerModule+"@"+n.Name] = formatVersion(ledgerVersion)
		want[rolloutModule+"@"+n.Name] = formatVersion(r.modules.version)
	}
	return compareReport("module list", got, want)
}

func (r *run) writeKey(ctx context.Context) error {
	key := "custom/" + r.newName("key")
	r.written = append(r.written, key)
	return r.command("admin", "set", key, "value")(ctx)
}

func (r *run) checkKeys(ctx context.Context) error {
	var list struct{ Items []struct{ Key string } }
	if err := r.query(ctx, "admin", "get").decode(&list); err != nil {
		return err
	}
	got, want := map[string]bool{}, map[string]bool{}
	for _, item := range list.Items {
		if strings.HasPrefix(item.Key, "custom/key-") {
			got[item.Key] = true
		}
	}
	for _, key := range r.written {
		want[key] = true
	}
	return compareReport("admin get", got, want)
}

func compareReport[V comparable](command string, got, want map[string]V) error {
	if !maps.Equal(got, want) {
		return fmt.Errorf("%s reports %v, want %v", command, got, want)
	}
	return nil
}

// awaitServers waits until the running servers are ready.
func (r *run) awaitServers(ctx context.Context) error {
	return r.await(ctx, CheckStatus, func(ctx context.Context) (err error) {
		for _, s := range r.workingServers() {
			err = errors.Join(err, r.restartIfExited(s), checkReady(ctx, s.Process))
		}
		return err
	})
}

func checkReady(ctx context.Context, p *launch.Process) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	return p.WaitReady(ctx)
}
