package requestcount

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"trivet/internal/http/httppath"
)

const (
	// A value of a segment recurs from this number of requests on.
	recurring = 2
	// A segment is a parameter once manyValues of it do not recur. The first one often names that many pages.
	manyValues, manyFirstValues = 20, 60
	// Labels tell a reader nothing, so fewer of them show a parameter.
	manyLabels = 3
)

// A Path is the name of a request to a server, which the caller identifies by an S.
type Path[S comparable] struct {
	Server         S
	Protocol, Name string
}

// A splitPath is a path whose segments are being replaced.
type splitPath struct {
	original string
	segments []string
	requests uint64
}

// ShowsRoute reports whether requests with this key show that their path is a route. A scanner's
// requests do not, and neither does one request that is listed again for as long as it waits.
func (k *Key) ShowsRoute() bool { return k.Status != "404" && k.Outcome != "waiting" }

// LearnPatterns finds the segments of HTTP paths that have many values below one parent. It takes the
// number of requests of each path, and returns the routes of those that change, such as /wiki/{id}
// for /wiki/Oslo. A value that recurs stays, unless [MaxSeries] others of its segment have more requests.
func LearnPatterns[S comparable](requests map[Path[S]]uint64) map[Path[S]]string {
	return learnPatterns(requests, MaxSeries)
}

// learnPatterns is [LearnPatterns] with another limit on the values that stay.
func learnPatterns[S comparable](requests map[Path[S]]uint64, maxValues int) map[Path[S]]string {
	byServer := make(map[Path[S]][]splitPath)
	for p, n := range requests {
		// The methods of a gRPC service can be many, but are never parameters.
		if p.Protocol != "grpc" && strings.HasPrefix(p.Name, "/") {
			server := Path[S]{Server: p.Server, Protocol: p.Protocol}
			byServer[server] = append(byServer[server], splitPath{p.Name, strings.Split(p.Name, "/"), n})
		}
	}
	learned := make(map[Path[S]]string)
	for server, paths := range byServer {
		collapse(paths, 1, maxValues)
		for _, p := range paths {
			if pattern := strings.Join(p.segments, "/"); pattern != p.original {
				learned[Path[S]{server.Server, server.Protocol, p.original}] = pattern
			}
		}
	}
	return learned
}

// collapse replaces parameters from segment i on, in paths whose earlier segments are equal.
func collapse(paths []splitPath, i, maxValues int) {
	requests := make(map[string]uint64)
	paths = slices.DeleteFunc(slices.Clone(paths), func(p splitPath) bool { return len(p.segments) <= i })
	for _, p := range paths {
		requests[p.segments[i]] += p.requests
	}
	replaced := findRareLabels(requests)
	isParameter := hasManyRareValues(paths, i, requests)
	for rank, value := range sortByRequests(requests) {
		isRare := isParameter && requests[value] < recurring
		if replaced[value] == "" && (isRare || rank >= maxValues) && isPlain(value) {
			replaced[value] = httppath.ID
		}
	}
	children := make(map[string][]splitPath)
	for _, p := range paths {
		p.segments[i] = cmp.Or(replaced[p.segments[i]], p.segments[i])
		children[p.segments[i]] = append(children[p.segments[i]], p)
	}
	for _, child := range children {
		if len(child) > 1 {
			collapse(child, i+1, maxValues)
		}
	}
}

// isPlain is false for the end of a path with a final slash, and for a parameter, which may have a declared name.
func isPlain(value string) bool {
	_, isLabel := httppath.WithoutLabel(value)
	return isLabel || (value != "" && value[0] != '{')
}

func sortByRequests(requests map[string]uint64) []string {
	return slices.SortedFunc(maps.Keys(requests), func(a, b string) int {
		return cmp.Or(cmp.Compare(requests[b], requests[a]), cmp.Compare(a, b))
	})
}

// findRareLabels returns the replacements of the labels that do not recur, if there are several, or other IDs beside them.
func findRareLabels(requests map[string]uint64) map[string]string {
	replaced, similar := make(map[string]string), make(map[string]int)
	for value, n := range requests {
		if pattern, isLabel := httppath.WithoutLabel(value); isLabel && n < recurring {
			replaced[value] = pattern
			similar[pattern]++
		}
	}
	maps.DeleteFunc(replaced, func(_, pattern string) bool {
		_, hasIDs := requests[pattern]
		return !hasIDs && similar[pattern] < manyLabels
	})
	return replaced
}

// hasManyRareValues reports whether many values of segment i do not recur, and are followed by
// the same segment. The values of a parameter are, unlike the resources of an API.
func hasManyRareValues(paths []splitPath, i int, requests map[string]uint64) bool {
	limit := manyValues
	if i == 1 {
		limit = manyFirstValues
	}
	if len(requests) < limit {
		return false
	}
	seen, valuesBefore := make(map[[2]string]bool), make(map[string]int)
	for _, p := range paths {
		var pair [2]string
		copy(pair[:], p.segments[i:])
		value, next := pair[0], pair[1]
		if requests[value] >= recurring || seen[pair] || next == httppath.ID {
			continue
		}
		seen[pair] = true
		valuesBefore[next]++
		if valuesBefore[next] == limit {
			return true
		}
	}
	return false
}
