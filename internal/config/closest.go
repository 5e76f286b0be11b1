package config

import (
	"slices"
	"strings"
	"unicode/utf8"
)

// Closest returns the candidate most similar to word, or "" if none is close. It
// ignores case, dashes and underscores, and breaks ties alphabetically.
func Closest(word string, candidates []string) string {
	folded := fold(word)
	if folded == "" {
		return ""
	}
	best, bestDistance := "", maxEdits(folded)+1
	for _, c := range slices.Sorted(slices.Values(candidates)) {
		f := fold(c)
		d := editDistance(folded, f)
		// Treat a prefix as a match, although its edit distance may be large.
		if len(folded) >= 3 && strings.HasPrefix(f, folded) {
			d = 0
		}
		if d < bestDistance {
			best, bestDistance = c, d
		}
	}
	return best
}

// maxEdits allows one edit per three letters, with a minimum of one and a maximum
// of three.
func maxEdits(word string) int {
	return min(max(utf8.RuneCountInString(word)/3, 1), 3)
}

func fold(s string) string {
	return strings.ToLower(strings.NewReplacer("-", "", "_", "").Replace(s))
}

// editDistance counts the insertions, deletions, substitutions and adjacent
// transpositions that turn a into b.
func editDistance(a, b string) int {
	x, y := []rune(a), []rune(b)
	before := make([]int, len(y)+1)
	row := make([]int, len(y)+1)
	next := make([]int, len(y)+1)
	for j := range row {
		row[j] = j
	}
	for i := 1; i <= len(x); i++ {
		next[0] = i
		for j := 1; j <= len(y); j++ {
			cost := 1
			if x[i-1] == y[j-1] {
				cost = 0
			}
			next[j] = min(row[j]+1, next[j-1]+1, row[j-1]+cost)
			// Two swapped neighbors count as one edit.
			if i > 1 && j > 1 && x[i-1] == y[j-2] && x[i-2] == y[j-1] {
				next[j] = min(next[j], before[j-2]+1)
			}
		}
		before, row, next = row, next, before
	}
	return row[len(y)]
}
