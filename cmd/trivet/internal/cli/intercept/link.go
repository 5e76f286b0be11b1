package intercept

import (
	"fmt"
	"strings"

	"trivet/client"
	"trivet/internal/http/httpfilter"
)

// findLinks returns the links of the first port that has a key and an Ingress, or else of the first
// that has a key and may serve a browser. They are empty if there is neither. A wiretap has none, because
// it cannot answer them.
func findLinks(intercepts []*client.Intercept) (links httpfilter.Links) {
	for _, i := range intercepts {
		key := i.Spec().Filter.Key
		for _, port := range i.Status().Ports {
			switch {
			case key == "" || i.Spec().Wiretap || GuessOtherProtocol(port) != "":
			case port.IngressURL != "":
				return httpfilter.NewLinks(port.IngressURL, key)
			case links.Set == "" && !strings.HasPrefix(port.Name, "grpc"):
				links = httpfilter.NewLinks("", key)
			}
		}
	}
	return links
}

// DescribeLinks returns the lines that tell a user about links, which may be empty.
func DescribeLinks(links httpfilter.Links) []string {
	switch {
	case links.Set == "":
		return nil
	case strings.HasPrefix(links.Set, "?"):
		return []string{fmt.Sprintf("in a browser: add %s to a URL of this workload, and %s to leave", links.Set, links.Clear)}
	}
	return []string{"in a browser: " + links.Set, "to leave:     " + links.Clear}
}
