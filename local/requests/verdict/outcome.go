package verdict

import (
	"cmp"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/codes"

	"trivet/internal/http/httpcatch"
	"trivet/internal/http/httppath"
	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
	carrierv1 "trivet/proto/trivet/carrier/v1"
)

// HasFailed reports whether d has ended early, with an error status, or with GraphQL's errors.
func HasFailed(d inspector.Detail) bool {
	code := findGRPCCode(d)
	return d.Failed() || (code != "" && code != "0") || HasGraphQLErrors(d)
}

// ExplainUnknownStatus returns why the HTTP status of d does not tell whether the request has worked, or "".
func ExplainUnknownStatus(d inspector.Detail) string {
	switch {
	case d.Status/100 != 2:
	case isGRPC(d) && findGRPCCode(d) == "":
		return "the response has no gRPC status that can be read"
	case d.Response.Partial && NeedsContent(d):
		return "the response is incomplete, and may have GraphQL errors"
	}
	return ""
}

// webTrailer matches the status in the last frame of gRPC-Web, which has its trailers in the body.
var webTrailer = lazyregexp.New(`(?im)^grpc-status: ?(\d+)\r?$`)

// findGRPCCode returns the number of the gRPC status of d, or "".
func findGRPCCode(d inspector.Detail) string {
	code := cmp.Or(d.Response.Trailer.Get("grpc-status"), d.Response.Header.Get("grpc-status"))
	if code != "" || !strings.HasPrefix(d.Response.Header.Get("content-type"), "application/grpc-web") {
		return code
	}
	parts := d.Response.Parts()
	if match := webTrailer.FindStringSubmatch(parts[len(parts)-1]); match != nil {
		return match[1]
	}
	return ""
}

// FormatStatus returns the status of d: a number, a gRPC code, "200 with errors" for GraphQL, or "no response".
func FormatStatus(d inspector.Detail) string {
	if d.Status == 0 {
		return "no response"
	}
	if HasGraphQLErrors(d) {
		return strconv.Itoa(d.Status) + " with errors"
	}
	if code, err := strconv.ParseUint(findGRPCCode(d), 10, 32); err == nil {
		return codes.Code(code).String()
	}
	return cmp.Or(d.GRPCStatus, strconv.Itoa(d.Status))
}

// findRedirect returns the route to which d redirects, with the host if that is another one, or "".
func findRedirect(d inspector.Detail) string {
	if d.Status/100 != 3 {
		return ""
	}
	location := d.Response.Header.Get("location")
	if location == "" {
		return ""
	}
	path, _, _ := strings.Cut(d.FullTarget, "?")
	to, err := (&url.URL{Path: path}).Parse(location)
	if err != nil {
		return shorten(location, maxValue)
	}
	if to.Host == d.Request.Header.Get("host") {
		to.Host = ""
	}
	return string(httppath.AppendRoute([]byte(to.Host), []byte(cmp.Or(to.Path, "/")), false))
}

// formatOutcome returns the status of d, and where a redirect leads.
func formatOutcome(d inspector.Detail) string {
	return strings.TrimSuffix(FormatStatus(d)+" to "+findRedirect(d), " to ")
}

// explainOutcome is like formatOutcome, and adds the message of a GraphQL error.
func explainOutcome(d inspector.Detail) string {
	if message, ok := findGraphQLError(d); ok {
		return fmt.Sprintf("%s (%s)", formatOutcome(d), shorten(message, maxValue))
	}
	return formatOutcome(d)
}

var (
	loginRoute = lazyregexp.New(`(?i)\b((log|sign)[-_]?(in|on)|auth|authorize|oauth2?|sso|sessions?/new|` +
		`anmeld(en|ung)|einloggen|inloggen|connexion|se-connecter|iniciar-sesion|accedi|entrar|logowanie)\b`)
	// pageTarget matches where a form or a refresh leads.
	pageTarget    = lazyregexp.New(`(?i)<form[^>]+action=["']?([^"'\s>]+)|<meta[^>]+content=["']\d+; *url=([^"'>]+)`)
	passwordRoute = lazyregexp.New(`(?i)passw|regist|sign[-_]?up`)
	passwordInput = lazyregexp.New(`(?i)^<input[^>]+type=["']?password`)
)

// leadsToLogin reports whether a page's only form, or its refresh, leads to a login.
func leadsToLogin(m inspector.Message) bool {
	const maxPageBytes = 64 << 10 // a page with content of its own is larger, and slow to search
	if len(m.Content) > maxPageBytes || !strings.Contains(m.Header.Get("content-type"), "html") {
		return false
	}
	targets := pageTarget.FindAllStringSubmatch(m.Content, 2)
	return len(targets) == 1 && loginRoute.MatchString(targets[0][1]+targets[0][2])
}

// hasPasswordInput reports whether a page has a field for a password. It is far quicker than a search by passwordInput alone.
func hasPasswordInput(page string) bool {
	const start = "<input"
	for i := strings.IndexByte(page, '<'); i >= 0; i = strings.IndexByte(page, '<') {
		page = page[i:]
		if !strings.EqualFold(page[:min(len(page), len(start))], start) {
			page = page[1:]
			continue
		}
		var tag string
		tag, page, _ = strings.Cut(page, ">")
		if passwordInput.MatchString(tag) {
			return true
		}
	}
	return false
}

// HasLostLogin reports whether now denies the request or leads to a page for logging in, and recorded did not do the same.
func HasLostLogin(recorded, now inspector.Detail) bool {
	sign := findLoginSign(now)
	return sign != "" && sign != findLoginSign(recorded)
}

// formSign is the result of [findLoginSign] for a page.
const formSign = "a page for logging in"

// findLoginSign returns the way in which d asks for a login, or "".
func findLoginSign(d inspector.Detail) string {
	status, redirect := FormatStatus(d), findRedirect(d)
	switch {
	case slices.Contains([]string{"401", "403", "Unauthenticated"}, status):
		return status
	case redirect != "" && loginRoute.MatchString(redirect):
		return "redirect"
	case !hasPasswordInput(d.Response.Content) && !leadsToLogin(d.Response):
		return ""
	}
	// The form is the right answer to a request for it, and on a page for somebody who is logged in.
	path, _, _ := strings.Cut(d.FullTarget, "?")
	isAskedFor := d.Method == http.MethodGet && (loginRoute.MatchString(path) || passwordRoute.MatchString(path))
	if isAskedFor || hasLogoutLink(d.Response.Content) {
		return ""
	}
	return formSign
}

var (
	logoutLink   = lazyregexp.New(`(?i)(href|action)=["'][^"']*(log|sign)[-_]?(out|off)`)
	privateCache = lazyregexp.New(`(?i)private|no-store|no-cache`)
)

// hasLogoutLink reports whether a page has a link or a form for logging out.
func hasLogoutLink(page string) bool {
	if !strings.Contains(page, `="`) && !strings.Contains(page, "='") { // as in nearly all JSON, for which the search is slow
		return false
	}
	return logoutLink.MatchString(page)
}

// hasLostPrivacy reports whether a response for a user who is logged in has become one for
// everybody. Many sites answer both with the same status.
func hasLostPrivacy(recorded, now inspector.Detail) bool {
	lost := func(has func(string) bool, was, is string) bool { return was != is && has(was) && !has(is) }
	was, is := recorded.Response, now.Response
	if recorded.Request.Header.Get("cookie") == "" || is.Partial {
		return false
	}
	return lost(hasLogoutLink, was.Content, is.Content) ||
		lost(privateCache.MatchString, was.Header.Get("cache-control"), is.Header.Get("cache-control"))
}

// explainStale returns the sign that now is not an answer to what recorded has asked for, or "".
// The values in the body cannot be a sign, because the data may have changed.
func (m *memo) explainStale(recorded, now inspector.Detail) string {
	was := formatOutcome(recorded)
	if recorded.Status == http.StatusNotModified { // the replay is unconditional
		was = "200"
	}
	before, _ := m.decodeBody(recorded).tree.(map[string]any)
	after, _ := m.decodeBody(now).tree.(map[string]any)
	var lost []string
	for key, value := range before {
		if value != nil && after[key] == nil {
			lost = append(lost, key)
		}
	}
	// Some APIs report errors with the status 200. gRPC does not, and it leaves out each field that is empty.
	lostMostFields := len(lost) > 0 && 2*len(lost) >= len(before) && !now.Response.Partial && !isGRPC(recorded)
	switch lostLogin := HasLostLogin(recorded, now); {
	case now.Aborted:
		return "no complete response"
	case recorded.Status == 0: // there is nothing to go by
	case lostLogin && formatOutcome(now) == was:
		return formSign + ", so the login has probably expired"
	case lostLogin:
		return fmt.Sprintf("%s instead of %s, so the login has probably expired", formatOutcome(now), was)
	case !strings.HasPrefix(was, FormatStatus(now)):
		return fmt.Sprintf("%s instead of %s", formatOutcome(now), was)
	case hasLostPrivacy(recorded, now):
		return "the page for anonymous visitors, so the login has probably expired"
	case lostMostFields:
		return "a body without " + joinField("", slices.Min(lost))
	}
	return ""
}

func toOutcome(d inspector.Detail) httpcatch.Outcome {
	o := httpcatch.Outcome{
		Status: d.Status, Ending: carrierv1.Caught_ENDING_COMPLETE, GRPC: isGRPC(d),
		GRPCStatus: findGRPCCode(d),
	}
	if HasGraphQLErrors(d) { // as for gRPC, the class of a status says whether the call has worked
		o.Status = http.StatusInternalServerError
	}
	if d.Pending {
		o.Ending = carrierv1.Caught_ENDING_PENDING
	}
	return o
}
