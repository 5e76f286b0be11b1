package verdict

import (
	"maps"
	"slices"
	"strings"

	"trivet/local/requests/inspector"
)

const (
	// maxSiblings is the number of other recordings of each kind that are consulted.
	maxSiblings = 8
	// minCounted is the number of other recordings that must show a counter. So many rise by chance in one file of 120.
	minCounted = 4
)

// siblings finds the other recordings of a request's route, which are the control for a comparison with a recording.
type siblings struct {
	all []*inspector.Request
	// byRoute and byTarget are built at their first use.
	byRoute, byTarget map[string][]*inspector.Request
}

func (s *siblings) index() {
	if s.byRoute != nil {
		return
	}
	s.byRoute, s.byTarget = map[string][]*inspector.Request{}, map[string][]*inspector.Request{}
	for _, r := range s.all {
		route := formatRoute(r.Detail)
		s.byRoute[route] = append(s.byRoute[route], r)
		s.byTarget[r.FullTarget] = append(s.byTarget[r.FullTarget], r)
	}
}

// listOfRoute returns some other recordings with the route and the status of r.
func (s *siblings) listOfRoute(r *inspector.Request) []*inspector.Request {
	s.index()
	return selectOthers(r, s.byRoute[formatRoute(r.Detail)], func(*inspector.Request) bool { return true })
}

// listTwins returns some other recordings of the same request from the same user, with the status of r.
func (s *siblings) listTwins(r *inspector.Request) []*inspector.Request {
	s.index()
	if len(s.byTarget[r.FullTarget]) < 2 {
		return nil
	}
	question := describeQuestion(r)
	return selectOthers(r, s.byTarget[r.FullTarget], func(other *inspector.Request) bool { return describeQuestion(other) == question })
}

// selectOthers returns those of the first candidates that match, and whose response can be compared with that of r.
func selectOthers(r *inspector.Request, candidates []*inspector.Request, matches func(*inspector.Request) bool) []*inspector.Request {
	const maxCandidates = 8 * maxSiblings // each may have to be read from its file
	var others []*inspector.Request
	for _, other := range candidates[:min(len(candidates), maxCandidates)] {
		if len(others) == maxSiblings {
			break
		}
		if other.ID == r.ID || other.Response.Partial {
			continue
		}
		// The replay of a request that cannot be read reports the error.
		if other, err := other.Whole(); err == nil && FormatStatus(other.Detail) == FormatStatus(r.Detail) && matches(other) {
			others = append(others, other)
		}
	}
	return others
}

// describeQuestion returns all of a request that its response may depend on.
func describeQuestion(r *inspector.Request) string {
	d, _ := r.RevealRecording() // masks are the next best thing
	header := map[string]string{}
	for _, f := range d.Request.Header {
		name := strings.ToLower(f.Name)
		if !requestHeader.MatchString(name) && !f.Is("referer", "x-forwarded-for", "x-real-ip", "x-request-start", "grpc-timeout", "b3") {
			header[name] += name + ": " + f.Value
		}
	}
	return strings.Join(slices.Concat([]string{d.Method, d.FullTarget, d.Request.Content}, slices.Sorted(maps.Values(header))), "\n")
}
