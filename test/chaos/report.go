//go:build linux

package chaos

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"trivet/test/chaos/check"
	"trivet/test/kit/figure"
)

// A promise describes a check to a reader.
type promise struct {
	check Check
	// kept is what the check demands, and broken the sentence for its violation.
	kept, broken string
}

// promises are in the order of cause and effect: a lost write also breaks linearizability, and
// a wrong history can keep a cluster from recovering.
var promises = []promise{
	{CheckDenial, "no denied user gets in", "A denied user got in"},
	{CheckWrites, "no acknowledged write is gone without a warning", "An acknowledged write is gone, and nothing says so"},
	{CheckProcesses, "no process exits unexpectedly", "A process exited unexpectedly"},
	{
		CheckSupervision,
		"every crashed or blocked actor is reported, and no other actor fails",
		"An actor failed unexpectedly, or its failure was not reported",
	},
	{CheckBytes, "every byte through the intercept arrives unchanged", "A tunnel lost or changed bytes"},
	{check.NoLostWrite, "no acknowledged write is lost", "An acknowledged write was lost"},
	{"exactly once", "a retried write is applied only once", "A retried write was applied twice"},
	{check.NoStaleRead, "a read sees every write that was acknowledged before the read began", "A read returned a stale value"},
	{"one winner", "when updates compete, only one succeeds", "Two competing updates both succeeded"},
	{"linearizable", "reads and writes are linearizable (checked with Porcupine)", "The history is not linearizable"},
	{"revisions", "a read returns the value at the revision that its server reports", "A read did not match its server's revision"},
	{"watch", "a watch delivers each change once, in order", "A watch skipped or repeated a change"},
	{"snapshots", "a removed intercept never reappears in a watch", "A removed intercept reappeared"},
	{"expiry", "no session expires early", "A session expired early"},
	{"digests", "all servers end in the same state", "The servers ended in different states"},
	{CheckTraffic, "no connection breaks, and the intercept works after each fault", "An intercepted connection failed"},
	{CheckPrograms, "the kernel runs exactly the deployed modules", "The kernel has the wrong modules"},
	{
		CheckAvailability,
		"the cluster accepts writes while a majority of the servers is healthy",
		"The cluster stopped accepting writes despite a healthy majority",
	},
	{CheckRecovery, "all servers catch up after a fault", "The cluster did not recover"},
	{CheckCommands, "an operator's commands succeed", "A command failed"},
	{
		CheckFault,
		"injected faults take effect (checked where that is uncertain, as for a freeze)",
		"A fault could not be injected or repaired",
	},
}

// rank returns the index of c in promises, or their number.
func rank(c Check) int {
	if i := slices.IndexFunc(promises, func(p promise) bool { return p.check == c }); i >= 0 {
		return i
	}
	return len(promises)
}

func (s Step) label() string { return fmt.Sprint("#", s.Number) }

// verdict returns the first sentence of a report.
func (r *Result) verdict() string {
	if r.Passed() {
		return fmt.Sprintf("PASS: all checks passed during %d faults in %s.", len(r.Steps), r.Elapsed.Round(time.Second))
	}
	first := r.Violations[0]
	broken := fmt.Sprintf("The check %q failed", first.Check)
	if i := rank(first.Check); i < len(promises) {
		broken = promises[i].broken
	}
	return fmt.Sprintf("FAIL: %s: %s.", broken, strings.Join(strings.Fields(first.Message), " "))
}

// describeLoad says what was tested, and what happened at the worst moments.
func (r *Result) describeLoad() (lines []string) {
	if len(r.writes) == 0 {
		return nil
	}
	isMissed := func(s sample) bool { return s.missed }
	served := func(samples []sample) int { return len(slices.DeleteFunc(slices.Clone(samples), isMissed)) }
	requests := fmt.Sprintf("All %s requests reached the intercept.", figure.Count(len(r.requests)))
	if missed := len(r.requests) - served(r.requests); missed > 0 {
		requests = fmt.Sprintf("Of %s requests, %s reached the intercept, and the application answered the other %s.",
			figure.Count(len(r.requests)), figure.Count(served(r.requests)), figure.Count(missed))
	}
	lines = append(lines, fmt.Sprintf("The servers acknowledged %s writes. %s "+
		"One long-lived connection echoed %s messages, and the test checked every reply.",
		figure.Count(served(r.writes)), requests, figure.Count(r.Counts[countExchanges])))
	if n := r.Counts[countRollouts]; n > 0 {
		lines[0] += fmt.Sprintf(" A module was rolled out %d times.", n)
	} else {
		lines[0] += " No module was rolled out; rollouts need root and eBPF."
	}
	for _, kind := range []struct {
		samples []sample
		name    string
	}{{r.writes, "a response to a write"}, {r.requests, "a response from the intercept"}} {
		var worst Step
		var longest time.Duration
		for _, s := range r.Steps {
			if wait := r.longestWait(kind.samples, s); wait > longest {
				worst, longest = s, wait
			}
		}
		if longest > 0 {
			lines = append(lines, fmt.Sprintf("The longest time without %s was %s, during fault %s: %s.",
				kind.name, figure.Duration(longest), worst.label(), worst.About))
		}
	}
	return lines
}

// describeSkipped says which faults the run left out.
func (r *Result) describeSkipped() (lines []string) {
	for _, need := range slices.Sorted(maps.Keys(r.Skipped)) {
		lines = append(lines, fmt.Sprintf("These faults were skipped because they need %s: %s.", need, strings.Join(r.Skipped[need], ", ")))
	}
	return lines
}

// tabulateChecks lists the broken checks first, with one violation each.
func (r *Result) tabulateChecks() [][]figure.Cell {
	keys := slices.Collect(maps.Keys(r.Counts))
	found := make(map[string][]string)
	for _, v := range r.Violations {
		keys, found[string(v.Check)] = append(keys, string(v.Check)), append(found[string(v.Check)], v.Message)
	}
	slices.Sort(keys)
	slices.SortStableFunc(keys, func(a, b string) int { return rank(Check(a)) - rank(Check(b)) })
	var broken, kept [][]figure.Cell
	for _, key := range slices.Compact(keys) {
		name, count := key, figure.Count(r.Counts[key])
		if i := rank(Check(key)); i < len(promises) {
			name = promises[i].kept
		} else if len(r.writes) > 0 && found[key] == nil {
			continue // describeLoad has it
		}
		if messages := found[key]; messages != nil {
			text := name + ": " + strings.Join(strings.Fields(messages[0]), " ")
			broken = append(broken, []figure.Cell{{Text: "BROKEN", Tone: figure.Bad}, {Text: count}, {Text: text}})
		} else if r.Counts[key] > 0 {
			kept = append(kept, []figure.Cell{{Text: "ok", Tone: figure.Good}, {Text: count}, {Text: name}})
		}
	}
	return slices.Concat([][]figure.Cell{figure.Row("Result", "Count", "Check")}, broken, kept)
}

func (r *Result) tabulateSteps() [][]figure.Cell {
	format := func(d time.Duration) string {
		if d == 0 {
			return "-"
		}
		return figure.Duration(d)
	}
	table := [][]figure.Cell{figure.Row("", "Time", "Write gap", "Intercept gap", "Recovery", "Fault")}
	for _, s := range r.Steps {
		table = append(table, figure.Row(s.label(), s.Start.Format(time.TimeOnly),
			format(r.longestWait(r.writes, s)), format(r.longestWait(r.requests, s)), format(s.Recovery), s.About))
	}
	return table
}

// listNotes says how fast denials were, and where the run's files are.
func (r *Result) listNotes() (notes []string) {
	if len(r.Denials) > 0 {
		notes = append(notes, fmt.Sprintf("Denials took effect in %s to %s (promised: %s).",
			slices.Min(r.Denials), slices.Max(r.Denials), revocationBound))
	}
	if !r.Passed() {
		notes = append(notes, fmt.Sprintf("The run ended in %s. The logs and the history are in %s.", r.Step, r.Dir))
	}
	return notes
}

// Text writes a summary that starts with the verdict. command repeats the run, and may be empty.
func (r *Result) Text(w io.Writer, command string) {
	fmt.Fprintf(w, "\n%s\n", r.verdict())
	if command != "" {
		fmt.Fprintf(w, "To repeat the run: %s\n", command)
	}
	printTable(w, r.tabulateChecks())
	if len(r.Strikes) > 0 {
		printStrikes(w, r.Strikes)
	} else {
		printTable(w, r.tabulateSteps())
	}
	printGrowth(w, r.Growth)
	printPeaks(w, r.Peaks)
	fmt.Fprintf(w, "\n%s\n", strings.Join(slices.Concat(r.describeLoad(), r.describeSkipped(), r.listNotes()), "\n"))
}

func printTable(w io.Writer, table [][]figure.Cell) {
	fmt.Fprintln(w)
	columns := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, row := range table {
		for _, cell := range row[:len(row)-1] {
			fmt.Fprint(columns, cell.Text, "\t")
		}
		fmt.Fprintf(columns, "%.200s\n", row[len(row)-1].Text)
	}
	_ = columns.Flush() // like the other writes to w
}

// Page returns the report with its timeline. command repeats the run.
func (r *Result) Page(command string) figure.Page {
	p := figure.Page{
		Title:   fmt.Sprintf("trivet chaos test, %s, seed %d", r.Start.Format(time.DateTime+" MST"), r.Seed),
		Verdict: r.verdict(), Bad: !r.Passed(), Command: command, Figure: r.draw(),
		Summary: []figure.Section{{Paragraphs: append(r.describeLoad(), r.describeSkipped()...)}, {Table: r.tabulateChecks()}},
		Details: []figure.Section{{Heading: "Faults", Table: r.tabulateSteps(), Paragraphs: []string{
			"The write gap is the longest time between two successful writes during a fault. " +
				"The intercept gap is the longest time between two responses from the intercept. " +
				"Recovery is the time from the end of the fault until all servers have caught up and the intercept works.",
			"The writers are plain gRPC clients that pick any server and time out after one second. " +
				"Even an unresponsive follower can therefore stall all writers for that second.",
		}}, {Paragraphs: r.listNotes()}},
	}
	if r.illegalHistory != "" {
		p.Details = slices.Insert(p.Details, 0, figure.Section{
			Heading: "The first history that is not linearizable", Frame: r.illegalHistory,
		})
	}
	return p
}
