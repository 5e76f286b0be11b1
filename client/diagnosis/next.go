package diagnosis

import (
	"slices"
	"strings"
	"time"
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

// chooseNext completes the commands that the rule has suggested.
func (d *diagnosis) chooseNext(f *finding) {
	switch {
	case !f.Ended.IsZero():
		// These would wait in vain, or undo what has been repaired.
		f.Next = filter(f.Next, func(next Command) bool { return next.Args[0] != "trivet" && next.Args[1] != "rollout" })
	case f.isCatchable:
		if i := slices.IndexFunc(f.chain, isCatchable); i >= 0 {
			f.suggestCatch(f.chain[i])
		}
	}
	if i := slices.IndexFunc(f.chain, func(t *trouble) bool { return t.self.Workload != "" }); i >= 0 && len(f.Next) == 0 {
		f.Next = []Command{{[]string{"trivet", "top", f.chain[i].self.Workload}, f.chain[i].self.Namespace}}
	}
}

func isCatchable(t *trouble) bool {
	return t.isServed() && t.self.Workload != "" && t.route().Catchable()
}

// suggestCatch puts the command first that catches a request of t.
func (f *finding) suggestCatch(t *trouble) {
	bad := groupBy(t.bad, routeOf)[0]
	f.Catch = &Catch{Route: nameRoute(bad)}
	args := []string{"trivet", "catch", t.self.Workload}
	if failure := groupBy(bad, statusOf)[0][0]; t.class != failing || failure.lacksAnswer() {
		// A round limit is easy to read, and steady in a live view.
		f.Catch.SlowerThan = min(max(bad.percentile(0.5)/2, minMeanDelay).Truncate(minMeanDelay), time.Second)
		args = append(args, "--slower-than", f.Catch.SlowerThan.String())
	} else {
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
