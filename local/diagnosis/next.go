package diagnosis

import (
	"slices"
	"strings"
	"time"

	"trivet/internal/slicesx"
)

func suggestProfile(f *finding) {
	if w := f.Workload; w.Workload != "" {
		f.Next = append(f.Next, Command{[]string{"trivet", "profile", w.Workload}, w.Namespace})
	}
}

// suggestKubectl adds a command if the workload runs on Kubernetes.
func (d *diagnosis) suggestKubectl(f *finding, args ...string) {
	if pods := d.pods(f.Workload); len(pods) > 0 && pods[0].GetCreated() != nil {
		f.Next = append(f.Next, Command{append([]string{"kubectl"}, args...), f.Workload.Namespace})
	}
}

func (d *diagnosis) suggestUndo(f *finding) {
	d.suggestKubectl(f, "rollout", "undo", strings.ToLower(d.Workloads[f.Workload].GetKind())+"/"+f.Workload.Workload)
}

// chooseNext completes the commands that the rule has suggested. A command is useful only if it shows something
// new about the culprit, so there may be none.
func (d *diagnosis) chooseNext(f *finding) {
	if !f.Ended.IsZero() {
		// After the fault has ended, trivet's commands would wait in vain, and a rollback would undo the repair.
		f.Next = slicesx.Filter(f.Next, func(next Command) bool { return next.Args[0] != "trivet" && next.Args[1] != "rollout" })
		return
	}
	// A victim's request would only show the failure again. The sender of a statement is the exception,
	// because its request has the values that the statement lacks.
	target := f.Workload
	if f.catchesSender {
		target = f.findSender()
	}
	candidates := slicesx.Filter(f.chain, func(t *trouble) bool { return t.self == target && isCatchable(t) && !d.hasEnded(t) })
	if f.isCatchable && len(candidates) > 0 {
		f.suggestCatch(candidates[0])
	}
	if f.isPlain && len(f.Next) == 0 {
		d.suggestLog(f)
	}
}

// suggestLog suggests the log of the culprit's pod that has failed the most requests, if there is one.
func (d *diagnosis) suggestLog(f *finding) {
	root := f.chain[0]
	if pod := commonest(root.bad, podOf); root.self == f.Workload && root.class == failing && d.pod(f.Workload, pod) != nil {
		d.suggestKubectl(f, "logs", pod)
	}
}

func isCatchable(t *trouble) bool {
	return t.isServed() && t.self.Workload != "" && t.route().Catchable()
}

// slowerThanUnit rounds the limit of a suggested catch. A round limit is easy to read, and steady in a live view.
const slowerThanUnit = noticeable / 2

// suggestCatch puts the command first that catches a request of t.
func (f *finding) suggestCatch(t *trouble) {
	bad := groupBy(t.bad, routeOf)[0]
	f.Catch = &Catch{Route: bad[0].route.Route}
	args := []string{"trivet", "catch", t.self.Workload}
	switch failure := groupBy(bad, statusOf)[0][0]; {
	case t.class == failing && failure.lacksAnswer() && bad.percentile(0.5) < noticeable:
		f.Catch.Status = "failed" // a connection that is dropped at once is not slow
		args = append(args, "--status", f.Catch.Status)
	case t.class != failing || failure.lacksAnswer():
		f.Catch.SlowerThan = min(max(bad.percentile(0.5)/2, slowerThanUnit).Truncate(slowerThanUnit), time.Second)
		args = append(args, "--slower-than", f.Catch.SlowerThan.String())
	default:
		f.Catch.Status = statusOf(failure)
		if f.Catch.Status == "" || f.Catch.Status[0] == '5' {
			f.Catch.Status = "5xx"
		}
		args = append(args, "--status", f.Catch.Status)
	}
	// Routes that were combined have no path.
	if strings.HasPrefix(f.Catch.Route.Name, "/") {
		args = append(args, "--route", f.Catch.Route.Title())
	}
	f.Next = slices.Insert(f.Next, 0, Command{args, t.self.Namespace})
}
