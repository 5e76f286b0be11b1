package intercept

import (
	"cmp"
	"fmt"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/client"
	"trivet/cmd/trivet/internal/cli"
	"trivet/internal/errs"
	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/internal/output/shell"
	"trivet/internal/slicesx"
	"trivet/local/runsession"
	"trivet/local/session"
)

// otherProtocols names the customary users of ports.
var otherProtocols = map[int]string{
	443: "TLS", 1433: "SQL Server", 3306: "MySQL", 4222: "NATS", 5432: "PostgreSQL", 5672: "AMQP",
	6379: "Redis", 8443: "TLS", 9042: "Cassandra", 9092: "Kafka", 11211: "Memcached", 27017: "MongoDB",
}

// GuessOtherProtocol returns the protocol that port probably carries instead of plain HTTP, or "".
func GuessOtherProtocol(port client.InterceptPort) string {
	if HasHTTPName(port) {
		return ""
	}
	return otherProtocols[port.Number]
}

// HasHTTPName reports whether the name of port says that it carries plain HTTP.
func HasHTTPName(port client.InterceptPort) bool {
	kind, _, _ := strings.Cut(port.Name, "-")
	return kind == "http" || kind == "http2" || kind == "grpc"
}

// checkProtocol returns an error if the conditions of spec can probably match nothing on port.
func checkProtocol(spec client.InterceptSpec, port client.InterceptPort) error {
	other := GuessOtherProtocol(port)
	if other == "" || spec.Filter.String() == "" {
		return nil
	}
	err := errs.Errorf(codes.InvalidArgument,
		"port %d is usually %s, which cannot carry a key or match a condition, so probably nothing will arrive", port.Number, other)
	if spec.Wiretap {
		return err.WithHint("start again without conditions to receive copies of all traffic")
	}
	return err.WithHint("start again with --all and no conditions to take the traffic of all callers")
}

// A summarizer completes a reporter to a [session.Reporter].
type summarizer struct {
	*reporter
	app *cli.App
	// project is the value of --project.
	project string
}

// Summarize prints the startup summary: one line for each intercept, one for the pod, one
// with a request to try, and the links for a browser.
func (s summarizer) Summarize(rt *session.Runtime) {
	var lines []string
	for _, i := range rt.Intercepts {
		lines = append(lines, describeIntercept(i.Spec(), i.Status())+" ("+describeRequests(i.Spec(), rt.Key)+")")
		for _, port := range i.Status().Ports {
			if err := checkProtocol(i.Spec(), port); err != nil {
				rt.Warn(err)
			}
		}
	}
	if len(rt.Intercepts) == 0 {
		lines = append(lines, describeOrigin(rt.Origin, client.InterceptStatus{}))
	} else {
		spec, status := rt.Intercepts[0].Spec(), rt.Intercepts[0].Status()
		status.Ports = s.applyDevProxies(status.Ports)
		lines = append(lines, describeOrigin(rt.Origin, status), s.app.Scope(suggestRequest(rt.Origin, spec, status, s.project)))
	}
	lines = append(lines, s.listOlder(rt)...)
	links := findLinks(rt.Intercepts)
	if links.Set != "" && s.jsonl {
		s.show(eventView{Event: eventLink, Time: s.now().UTC(), Links: links}, "")
	}
	for _, line := range slices.Concat(lines, DescribeLinks(links), rt.Summary) {
		if line != "" {
			s.Event(client.Event{Kind: eventSummary, Message: adaptToMachine(line)})
		}
	}
}

// listOlder names the older connections for a detached command, whose later warnings go only to its log.
func (s summarizer) listOlder(rt *session.Runtime) (lines []string) {
	if runsession.OwnLog() == "" {
		return nil
	}
	for _, i := range rt.Intercepts {
		lines = append(lines, describeOlder(i, s.scope)...)
	}
	return lines
}

// applyDevProxies returns a copy of ports, in which a local program has the address of its proxy under "trivet dev".
func (s summarizer) applyDevProxies(ports []client.InterceptPort) []client.InterceptPort {
	ports = slices.Clone(ports)
	for i, p := range ports {
		if proxy := s.app.DevProxy(p.Number); proxy != "" && cli.IsLocalhost(p.Address) {
			ports[i].Address = strings.TrimPrefix(proxy, "http://")
		}
	}
	return ports
}

func describeIntercept(spec client.InterceptSpec, status client.InterceptStatus) string {
	state := "is active"
	if status.NoReplicas {
		state = "waits for a replica"
	} else if status.State != client.StateActive {
		state = "is no longer active" // while the volumes were copied
	}
	var ports []string
	for _, p := range status.Ports {
		ports = append(ports, fmt.Sprintf(" port %s -> %s", cmp.Or(p.Name, strconv.Itoa(p.Number)), spec.LocalAddress(p.Local)))
	}
	text := fmt.Sprintf("intercept %s %s: %s/%s%s", spec.Name, state, status.Namespace, status.Workload, strings.Join(ports, ","))
	if spec.Replace {
		text += " (replacing container " + status.Container + ")"
	}
	return text
}

// describeRequests says whose requests an intercept takes.
func describeRequests(spec client.InterceptSpec, ownKey string) string {
	switch filter := spec.Filter.String(); {
	case spec.Wiretap && filter == "":
		return "copies of all requests"
	case spec.Wiretap:
		return "copies of requests with " + filter
	case filter == "":
		return "ALL requests, from every caller"
	case ownKey != "" && spec.Filter.Key == ownKey:
		return "only your requests, with " + filter
	case spec.Filter.Key == "" && len(spec.Filter.Headers) == 0:
		return "EVERY caller's requests with " + filter + "; add --key " + session.OwnKey + " to take only yours"
	default:
		return "only requests with " + filter
	}
}

// describeOrigin names the pod and the container. It returns "" if no pod is known.
func describeOrigin(origin session.Origin, status client.InterceptStatus) string {
	served := slicesx.Filter(status.Pods, func(p client.InterceptPod) bool { return client.Reason(p.Err) != client.ReasonPodNotServed })
	if origin.Pod == "" && len(served) > 0 {
		origin.Pod = served[0].Name
	}
	if origin.Pod == "" {
		return ""
	}
	text := "using pod " + origin.Pod
	if container := cmp.Or(origin.Container, status.Container); container != "" {
		text += ", container " + container
	}
	if origin.SubstituteWorkload != "" {
		return fmt.Sprintf("using the specification of container %s, and the network of pod %s of workload %s",
			origin.Container, origin.Pod, origin.SubstituteWorkload)
	}
	if len(served) < len(status.Pods) {
		text += fmt.Sprintf("; the intercept covers %d of %d pods", len(served), len(status.Pods))
	} else if len(status.Pods) > 1 {
		text += fmt.Sprintf("; the intercept covers %d pods", len(status.Pods))
	}
	return text
}

// suggestRequest returns a line with a curl command that the intercept would receive, or "".
// project is the value of --project.
func suggestRequest(origin session.Origin, spec client.InterceptSpec, status client.InterceptStatus, project string) string {
	f := spec.Filter
	filter, err := httpfilter.Parse(httpfilter.Headers(f.Headers, f.Methods, f.Key), f.Paths)
	if err != nil || len(status.Ports) == 0 || status.NoReplicas {
		return ""
	}
	req, port := filter.Example(), status.Ports[0]
	if req == nil || port.Address == "" || port.Protocol != "TCP" || GuessOtherProtocol(port) != "" {
		return ""
	}
	// The address exists only in the cluster. The proxy reaches it from any machine, without privileges.
	syntax := shell.Current()
	target := syntax.Quote(spec.Workload) + " -n " + syntax.Quote(status.Namespace)
	run := "try: trivet run " + target
	if project != "" {
		run += " --project " + syntax.Quote(project)
	}
	words := []string{run + " --network proxy --", "curl"}
	_, notAnAddress := netip.ParseAddrPort(port.Address)
	if origin.HasNetwork && (!origin.NamesOnly || notAnAddress != nil) {
		words[0] = "try: trivet exec " + target + " --"
	}
	address := "http://" + strings.TrimSuffix(port.Address, ":80") + string(req.Target)
	if outside := routeThroughIngress(port.IngressURL, f, req); outside != "" {
		words, address = []string{"try:", "curl"}, outside
	} else if cli.IsLocalhost(port.Address) { // a local program under "trivet dev"
		words = []string{"try:", "curl"}
	}
	switch method := string(req.Method); method {
	case "GET":
	case "HEAD":
		words = append(words, "--head") // with -X, curl would wait for a body
	default:
		words = append(words, "-X", syntax.Quote(method))
	}
	for _, field := range req.Fields {
		words = append(words, "-H", syntax.Quote(string(field.Name)+": "+string(field.Value)))
	}
	return strings.Join(append(words, syntax.Quote(address)), " ")
}

// routeThroughIngress returns the URL for req, an example of f, at an Ingress. It returns "" if
// there is no Ingress, or if the request would not get through it.
func routeThroughIngress(ingress string, f client.HTTPFilter, req *http1.Request) string {
	u, err := url.Parse(ingress)
	switch {
	case err != nil || ingress == "" || req.Get("host") != nil:
		return ""
	case len(f.Paths) == 0:
		return ingress
	case strings.HasPrefix(string(req.Path())+"/", strings.TrimSuffix(u.Path, "/")+"/"):
		return u.Scheme + "://" + u.Host + string(req.Target)
	}
	return ""
}
