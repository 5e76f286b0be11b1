package top

import (
	"fmt"
	"slices"
	"strings"

	"trivet/internal/errs"
	"trivet/internal/output/render"
	"trivet/local/diagnosis"
	"trivet/local/requeststats"
)

// maxCauses and maxEffects are as many as a reader takes in. The wide format has no such limits.
const maxCauses, maxEffects = 10, 5

// writeCauses prints the diagnosis. Where room is short, the first cause keeps its details the longest.
func (p *page) writeCauses(w *writer) {
	causes, effects := min(len(p.Causes), 2*min(w.limit, len(p.Causes))), w.limit
	if w.out.Format != render.Wide {
		causes, effects = min(causes, maxCauses), min(effects, maxEffects)
	}
	if !p.Troubled() {
		p.writeObservations(w, effects)
	}
	wasDetailed := true
	for i, c := range p.Causes[:causes] {
		// What has ended needs less attention than what goes on.
		isDetailed := i == 0 || w.out.Format == render.Wide || (c.Ended.IsZero() && 3*i < w.limit)
		if isDetailed || wasDetailed {
			w.printf(plain, "")
		}
		wasDetailed = isDetailed
		p.writeSummary(w, c)
		if isDetailed {
			p.writeDetails(w, c, effects)
		}
	}
	w.omitted(len(p.Causes) - causes)
}

// writeObservations prints the verdict if no fault is going on, with at most limit observations.
func (p *page) writeObservations(w *writer, limit int) {
	w.printf(plain, "")
	switch {
	case len(p.Observations) > 0:
		w.paragraph(yellow, "", "Some requests failed, are waiting or take long. It is not known whether that is a fault:")
	case len(p.Unknown) > 0 || p.LacksRows:
		w.paragraph(yellow, "", "No fault is seen now, but the recording does not show everything:")
	case len(p.Causes) > 0:
		w.paragraph(green, "", "No fault is going on now.")
	default:
		w.paragraph(green, "", "No problems: no request has failed or is waiting, no slowdown was seen, and no pod is in trouble.")
	}
	for _, o := range p.Observations[:min(len(p.Observations), limit)] {
		w.paragraph(plain, "  ", "in "+p.name(o.Workload)+", "+o.Summary)
	}
	w.omitted(len(p.Observations) - limit)
	for _, u := range p.Unknown[:min(len(p.Unknown), limit)] {
		w.paragraph(plain, "  ", "in "+p.name(u.Workload)+", "+u.Summary())
	}
	w.omitted(len(p.Unknown) - limit)
	if p.LacksRows {
		w.paragraph(plain, "  ", "a node has not recorded or delivered all of this period")
	}
}

func (p *page) writeSummary(w *writer, c diagnosis.Cause) {
	sentence := c.When(p.End) + ", " + c.Summary + "."
	if c.Ended.IsZero() {
		w.paragraph(red, "", sentence)
	} else {
		w.paragraph(plain, "", sentence+" That has ended.")
	}
	if c.Unknown != "" {
		w.paragraph(yellow, "  ", "The cause is not known: "+c.Unknown+".")
	}
}

func (p *page) writeDetails(w *writer, c diagnosis.Cause, maxEffects int) {
	// list prints lines beside one label.
	list := func(label string, lines []string, show func(label, line string)) {
		for _, line := range lines {
			show(fmt.Sprintf("  %-9s ", label), line)
			label = ""
		}
	}
	sentence := func(label, line string) { w.paragraph(plain, label, line) }
	list("Evidence:", c.Evidence, sentence)
	shown := c.Effects[:min(len(c.Effects), maxEffects)]
	effects := render.Map(shown, func(e diagnosis.Effect) string { return "in " + p.name(e.Workload) + ", " + e.Summary })
	if more := c.Effects[len(shown):]; len(more) > 0 {
		effects = append(effects, fmt.Sprintf("and in %d more", len(more)))
	}
	list("Effects:", effects, sentence)
	commands := render.Map(c.Next, p.format)
	// A command stays on one line, so that it can be copied.
	list("Next:", commands, func(label, line string) { w.printf(cyan, "%s%s", label, line) })
}

// formatCommand returns a suggested command for the cluster and the namespace that the user has selected.
func (c *command) formatCommand(next diagnosis.Command) string {
	args := slices.Clone(next.Args)
	isTrivet := args[0] == "trivet"
	// kubectl can have another default namespace.
	if next.Namespace != "" && (!isTrivet || c.app.Flags.Namespace != "" || next.Namespace != c.query.Namespace) {
		args = append(args, "-n", next.Namespace)
	}
	if isTrivet {
		args = append(args, c.app.ClusterArgs()...)
	}
	if args[1] == "top" && c.query.Period != requeststats.DefaultPeriod {
		args = append(args, "--since", formatPeriod(c.query.Period))
	}
	return strings.Join(render.Map(args, errs.ShellQuote), " ")
}
