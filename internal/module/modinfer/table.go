package modinfer

import (
	"cmp"
	"slices"
	"strings"

	"trivet/internal/errs"
	"trivet/internal/module/bpfobject"
	"trivet/internal/module/modbundle"
)

// A plan is a table that awaits its columns. The module's own table has no name.
type plan struct {
	modbundle.Table
	source string
	// optional means that the user has not asked for the table, so the module can be built without it.
	optional bool
}

// resolveTables completes the tables that the flags or the manifest select, or else one
// for each output of the programs.
func (r *resolver) resolveTables() error {
	if r.m.Decoder != "" {
		// The decoder determines the output, so the programs need no analysis.
		if r.hasGuest || r.Output != "" || r.Interval != 0 {
			return mismatch("a module with a decoder cannot have a guest, or another map or interval")
		}
		return nil
	}
	found := r.analyze()
	if err := r.checkGadget(); err != nil {
		return err
	}
	plans, err := r.planTables(found)
	if err != nil {
		return err
	}
	plans = r.planPrints(plans, found)
	r.reportUnfilledMaps()
	r.m.Output, r.m.Tables = modbundle.Output{}, nil
	var failures []error
	for _, p := range plans {
		p.Output, err = r.resolveTable(p, found)
		if err != nil {
			failures = append(failures, err)
		}
		switch {
		case err != nil && p.optional && len(failures) < len(plans):
			r.warnf("leaving out %s: %s; select it with --map for details", p.source, errs.From(err).Message)
			continue
		case p.Name == "":
			r.m.Output = p.Output
		default:
			r.m.Tables = append(r.m.Tables, p.Table)
		}
		if err != nil {
			return err // the manifest is now a draft
		}
	}
	return r.checkInterval(plans)
}

// checkInterval refuses an interval that would apply to none of the resolved tables.
func (r *resolver) checkInterval(plans []plan) error {
	polls := slices.ContainsFunc(r.m.Split(), func(t *modbundle.Manifest) bool { return t.Poll != nil })
	if r.Interval != 0 && !polls && !r.iterates() {
		return mismatch("an interval applies only to polled maps and iterators, but %s delivers events", plans[0].source)
	}
	return nil
}

// planTables returns at least one table.
func (r *resolver) planTables(found outputs) (plans []plan, err error) {
	for _, t := range append([]modbundle.Table{{Output: r.m.Output}}, r.m.Tables...) {
		if t.Poll != nil && (t.Events != "" || (t.Poll.Map != "" && len(t.Poll.Variables) > 0)) {
			return nil, mismatch("set only one of events, poll.map and poll.variables")
		}
		// A table is named after its source by default.
		if source := cmp.Or(t.Source(), t.Name); source != "" {
			plans = append(plans, plan{Table: t, source: source})
		}
	}
	switch {
	case r.Output != "":
		plans = []plan{r.selectTable(plans)}
	case len(plans) == 0:
		return r.chooseTables(found)
	case r.m.Source() == "" && (len(r.m.Columns) > 0 || r.hasGuest || r.m.Struct != ""):
		return nil, mismatch("with several tables, columns, a guest and struct require events or poll beside them, or --map")
	}
	written := strings.Split(strings.Join(found.all(), ","), ",")
	for _, p := range plans {
		if len(found.all()) > 0 && !slices.Contains(written, strings.Split(p.source, ",")[0]) {
			r.warnf("with these parameters, the programs appear to write to %s but not to %s", listNames(found.all()), p.source)
		}
	}
	return plans, nil
}

// planPrints adds a table for the output of bpf_printk, which a manifest need not declare.
func (r *resolver) planPrints(plans []plan, found outputs) []plan {
	planned := slices.ContainsFunc(plans, func(p plan) bool { return p.source == bpfobject.PrintMap })
	if len(found.prints) == 0 || planned || r.Output != "" || len(plans) >= modbundle.MaxTables {
		return plans
	}
	return append(plans, plan{Table: modbundle.Table{Name: r.nameTable(bpfobject.PrintMap)}, source: bpfobject.PrintMap, optional: true})
}

// selectTable makes the output that [Overrides.Output] names the module's own table.
func (r *resolver) selectTable(declared []plan) plan {
	for _, p := range declared {
		if p.source == r.Output || p.Name == r.Output {
			p.Name = ""
			return p
		}
	}
	p := plan{Table: modbundle.Table{Output: r.m.Output}, source: r.Output}
	if r.m.Source() != "" {
		p.Output = modbundle.Output{Poll: r.m.Poll} // the other settings describe another type
	}
	return p
}

// chooseTables plans a table for each buffer and counter, or else for each other map. The
// first gets the module's name if it has no equal.
func (r *resolver) chooseTables(found outputs) (plans []plan, err error) {
	if r.m.Poll != nil {
		found.events = nil
	}
	best, rest := found.events, found.counters
	switch {
	case len(best) == 0 && len(rest) > 0:
		best, rest = rest, nil
	case len(best) == 0 && len(found.prints) > 0:
		best = found.prints // the maps of a program that prints hold its temporary state
	case len(best) == 0:
		best = found.others
	case r.usesHeader():
		rest = nil // the author would have declared them
	}
	describesOne := len(r.m.Columns)+len(r.m.Metrics) > 0 || r.m.Struct != "" || r.hasGuest || r.m.Sample
	switch {
	case len(best) == 0:
		return nil, incomplete("found no ring buffer, perf event array, map or variable that the programs write to").
			WithHint("name one with --map")
	case len(best) == 1:
		plans = []plan{{Table: modbundle.Table{Output: r.m.Output}, source: best[0]}}
	case describesOne || len(best) > modbundle.MaxTables:
		return nil, incomplete("the object has several outputs: %s", strings.Join(best, "; ")).
			WithHint("choose one, as in --map %s", best[0])
	default:
		rest = slices.Concat(best, rest)
	}
	for _, source := range rest {
		p := plan{Table: modbundle.Table{Name: r.nameTable(source)}, source: source, optional: true}
		if r.m.Poll != nil {
			p.Poll = new(*r.m.Poll)
		}
		plans = append(plans, p)
	}
	return plans, nil
}

// nameTable returns the name of the table that reads source.
func (r *resolver) nameTable(source string) string {
	if declared, ok := r.gadget.Find(source); ok {
		source = declared.Name
	} else if strings.Contains(source, ",") {
		source = "variables"
	}
	name := strings.Join(nameWord.FindAllString(strings.ToLower(source), -1), "_")
	// Names that are too long tend to differ at their end.
	return strings.TrimLeft(name[max(0, len(name)-max(maxName-len(r.m.Name), 4)):], "_")
}

// resolveTable completes one table. After an error, the result is a draft.
func (r *resolver) resolveTable(p plan, found outputs) (modbundle.Output, error) {
	// The steps below write to the manifest's own output, so each table gets a copy of the manifest.
	t := *r
	t.m = new(*r.m)
	t.m.Output = p.Output
	if p.Name != "" {
		// A guest applies only to the module's own table.
		t.hasGuest, t.GuestRow, t.m.WasmFunction = false, nil, ""
	}
	t.m.Struct = strings.TrimPrefix(t.m.Struct, "struct ")
	t.chosenStruct = t.m.Struct != "" && !t.hasLayout()
	if err := t.setOutput(p.source, found); err != nil {
		return t.m.Output, err
	}
	err := t.resolveColumns()
	t.warnUncombined()
	t.reportMissingCallers()
	return t.m.Output, err
}
