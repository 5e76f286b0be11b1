package verdict

import "slices"

// maxEditDistance is the number of inserted and deleted tokens at which the search for the edits between two
// texts ends. Its time and memory grow with the square, and reach about 32 MB. Libraries bound that search by a
// timeout, with which a verdict would depend on the machine's speed.
const maxEditDistance = 4000

// An edit replaces the tokens from[start:end] with to[toStart:toEnd].
type edit struct{ start, end, toStart, toEnd int }

// findEdits returns the fewest edits that turn from into to, in order. If the texts have too little in
// common, it returns one edit from the first difference to the last, and false.
func findEdits(from, to []string) (edits []edit, exact bool) {
	// This is the algorithm of Myers, "An O(ND) Difference Algorithm and Its Variations" (1986). A path with d
	// steps, of which i are deletions, has consumed reach[d][i] tokens of from, and 2i-d fewer of to.
	var reach [][]int32
	for d := range maxEditDistance + 1 {
		row := make([]int32, d+1)
		for i := range row {
			x := 0
			if d > 0 {
				x, _ = takeStep(reach[d-1], i)
			}
			y := x - (2*i - d)
			for x < len(from) && y < len(to) && from[x] == to[y] {
				x++
				y++
			}
			if x >= len(from) && y >= len(to) {
				return traceEdits(reach, i), true
			}
			row[i] = int32(x)
		}
		reach = append(reach, row)
	}
	return []edit{spanDifferences(from, to)}, false
}

// takeStep extends the better of the two paths in previous that can lead to i deletions. It returns the position in from.
func takeStep(previous []int32, i int) (x int, deletes bool) {
	if i == 0 || (i < len(previous) && previous[i-1] < previous[i]) {
		return int(previous[i]), false
	}
	return int(previous[i-1]) + 1, true
}

// traceEdits follows the path with len(reach) steps and i deletions back to its start.
func traceEdits(reach [][]int32, i int) (edits []edit) {
	for d := len(reach); d > 0; d-- {
		x, deletes := takeStep(reach[d-1], i)
		y := x - (2*i - d)
		step := edit{start: x, end: x, toStart: y, toEnd: y}
		if deletes {
			step.start--
			i--
		} else {
			step.toStart--
		}
		if last := len(edits) - 1; last >= 0 && edits[last].start == x && edits[last].toStart == y {
			edits[last].start = step.start
			edits[last].toStart = step.toStart
		} else {
			edits = append(edits, step)
		}
	}
	slices.Reverse(edits)
	return edits
}

// spanDifferences returns the edit that leaves only the common prefix and suffix.
func spanDifferences(from, to []string) edit {
	e := edit{end: len(from), toEnd: len(to)}
	for e.start < min(e.end, e.toEnd) && from[e.start] == to[e.start] {
		e.start++
	}
	e.toStart = e.start
	for e.start < min(e.end, e.toEnd) && from[e.end-1] == to[e.toEnd-1] {
		e.end--
		e.toEnd--
	}
	return e
}
