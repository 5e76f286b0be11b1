// Package slicesx holds the functions on slices that package slices lacks.
package slicesx

// Filter returns the elements of s that satisfy keep, in a new slice, or nil if there are none.
func Filter[S ~[]E, E any](s S, keep func(E) bool) S {
	var kept S
	for _, e := range s {
		if keep(e) {
			kept = append(kept, e)
		}
	}
	return kept
}
