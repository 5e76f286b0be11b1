package requeststats

import "strings"

const (
	// wildcard stands for any value of a path's segment. Nodes use it for numbers and tokens.
	wildcard = "{id}"
	// A segment is a parameter from manyValues on. The first one often names that many pages.
	manyValues, manyFirstValues = 20, 60
	// A value keeps its own route if it has frequentShare of the segment's requests.
	frequentShare = 0.1
)

// A serverPath is the path of an HTTP request to a server.
type serverPath struct {
	server Endpoint
	path   string
}

// patterns maps paths to their routes, such as /wiki/Oslo to /wiki/{id}.
type patterns map[serverPath]string

func pathOf(k key) serverPath { return serverPath{link{k.self, k.peer}.server(), k.name} }

// apply replaces the path in k.
func (p patterns) apply(k key) key {
	if pattern, ok := p[pathOf(k)]; ok {
		k.name = pattern
	}
	return k
}

// A splitPath is a path whose segments are being replaced.
type splitPath struct {
	original string
	segments []string
	requests uint64
}

// learnPatterns finds the segments that have many values below one parent.
func learnPatterns(routes map[key]*cell) patterns {
	byServer := make(map[Endpoint][]splitPath)
	for k, c := range routes {
		// The methods of a gRPC service can be many, but are never parameters.
		if isHTTP(k.protocol) && k.protocol != "grpc" && strings.HasPrefix(k.name, "/") {
			server := pathOf(k).server
			byServer[server] = append(byServer[server], splitPath{k.name, strings.Split(k.name, "/"), c.requests})
		}
	}
	learned := make(patterns)
	for server, paths := range byServer {
		collapse(paths, 1)
		for _, p := range paths {
			if pattern := strings.Join(p.segments, "/"); pattern != p.original {
				learned[serverPath{server, p.original}] = pattern
			}
		}
	}
	return learned
}

// collapse replaces parameters from segment i on, in paths whose earlier segments are equal.
func collapse(paths []splitPath, i int) {
	paths = filter(paths, func(p splitPath) bool { return len(p.segments) > i })
	if len(paths) < manyValues {
		return
	}
	limit := manyValues
	if i == 1 {
		limit = manyFirstValues
	}
	// The values of a parameter are followed by the same segment, unlike the resources of an API.
	seen, valuesBefore, requests := make(map[[2]string]bool), make(map[string]int), make(map[string]uint64)
	var isParameter bool
	var total uint64
	for _, p := range paths {
		var pair [2]string
		copy(pair[:], p.segments[i:])
		value, next := pair[0], pair[1]
		if !seen[pair] && next != wildcard {
			seen[pair] = true
			valuesBefore[next]++
			isParameter = isParameter || valuesBefore[next] >= limit
		}
		requests[value] += p.requests
		total += p.requests
	}
	children := make(map[string][]splitPath)
	for _, p := range paths {
		if isParameter && float64(requests[p.segments[i]]) < frequentShare*float64(total) {
			p.segments[i] = wildcard
		}
		children[p.segments[i]] = append(children[p.segments[i]], p)
	}
	for _, child := range children {
		collapse(child, i+1)
	}
}
