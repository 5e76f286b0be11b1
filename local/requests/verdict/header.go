package verdict

import (
	"net/http"
	"slices"
	"strings"

	"trivet/internal/lazyregexp"
	"trivet/local/requests/inspector"
)

const (
	setCookie = "set-cookie"
	// anyValue stands for the value of a header of which only the presence is compared.
	anyValue = "any value"
)

var (
	// framingHeader matches the headers that only carry a response over one connection, or that repeat its status or its time.
	framingHeader = lazyregexp.New(`^(connection|content-length|date|grpc-status|keep-alive|:?status|trailer|transfer-encoding)$`)
	// serverHeader matches the headers that describe the software in front of the application.
	serverHeader = lazyregexp.New(`^(age|grpc-(accept-)?encoding|server|via|x-powered-by)$`)
	// timingHeader matches the headers that say how long a response has taken.
	timingHeader = lazyregexp.New(`^(server-timing|x-runtime|x-(response|process|processing)-time(-ms)?)$`)
	// requestHeader matches the headers that name or count a request.
	requestHeader = lazyregexp.New(`(^|-)((request|trace|span|correlation)-?id|traceparent|tracestate|rate-?limit-(remaining|reset))$`)
	// stableHeader matches the headers that seldom change by themselves.
	stableHeader = lazyregexp.New(`^(access-control-.*|allow|cache-control|content-(disposition|language|range|type)|` +
		`grpc-message|link|location|www-authenticate)$`)
	// gatewayField matches the fields of the headers and cookies that proxies and CDNs commonly add.
	gatewayField = lazyregexp.New(`^` + headerPrefix + `(accept-ranges|access-control-.*|alt-svc|cache-control|cache-status|cf-.*|` +
		`content-security-policy.*|cross-origin-.*|etag|expect-ct|expires|fly-.*|nel|permissions-policy|pragma|priority|referrer-policy|` +
		`report-to|reporting-endpoints|set-cookie(\.[^.]+(\.secure)?)?|strict-transport-security|vary|.*(request|trace|correlation)-?id|` +
		`x-(akamai|amzn?|azure|cache|cloud|envoy|fastly|goog|kong|nf|rate-?limit|varnish|vercel).*|` +
		`x-(content-type-options|frame-options|robots-tag|served-by|timer|xss-protection))$`)
)

// cleanHeader returns [document.header] for the response of d. isLive is as for [memo.newDocument].
func (c cleaner) cleanHeader(d inspector.Detail, isLive bool) map[string]any {
	values := map[string][]string{}
	for _, f := range slices.Concat(d.Response.Header, d.Response.Trailer) {
		name := strings.ToLower(f.Name)
		values[name] = append(values[name], f.Value)
	}
	delete(values, "content-encoding")
	if d.Response.Codings != "" { // which a file has only here
		values["content-encoding"] = []string{d.Response.Codings}
	}
	header := map[string]any{}
	for name, list := range values {
		field, value := headerPrefix+name, strings.Join(list, ", ")
		isSize := name == "content-length" && d.Method == http.MethodHead // which has no body to tell it
		if c.rules.isIgnored(func(ignored string) bool { return strings.EqualFold(ignored, name) }) {
			continue
		}
		switch rule := findValueRule(d, name, isLive); {
		case framingHeader.MatchString(name) && !isSize:
		case serverHeader.MatchString(name), name == "content-encoding":
			c.aside.add(field, ruleServer, value)
		case rule != "" && looksGenerated(value):
			c.aside.add(field, rule, value)
			header[name] = anyValue
		case name == setCookie:
			header[name], _ = c.cleanTree(field, parseCookies(list))
		default:
			header[name] = c.cleanText(field, respell(d, name, value))
		}
	}
	return header
}

// findValueRule returns the rule by which a header of d may have any value, or "".
func findValueRule(d inspector.Detail, name string, isLive bool) Rule {
	switch {
	case name == "etag", name == "last-modified":
		return ruleValidator
	case timingHeader.MatchString(name):
		return ruleTiming
	case !isLive && requestHeader.MatchString(name):
		// An ID that the caller has chosen must come back.
		if sent := d.Request.Header.Get(name); sent == "" || sent != d.Response.Header.Get(name) {
			return ruleRequestID
		}
	}
	return ""
}

// respell returns one spelling for the values of a header that mean the same.
func respell(d inspector.Detail, name, value string) string {
	switch name {
	case "content-type":
		return strings.ToLower(strings.ReplaceAll(value, " ", ""))
	case "location":
		if path, ok := strings.CutPrefix(value, "http://"+d.Request.Header.Get("host")+"/"); ok {
			return "/" + path
		}
	}
	return value
}

// parseCookies returns an object for each Set-Cookie line by the cookie's name, with its "value" and its attributes.
// Package http would drop what it finds invalid.
func parseCookies(lines []string) map[string]any {
	cookies := map[string]any{}
	for _, line := range lines {
		pairs := strings.Split(line, ";")
		name, value, _ := strings.Cut(strings.TrimSpace(pairs[0]), "=")
		cookie := map[string]any{"value": value}
		for _, pair := range pairs[1:] {
			attribute, value, _ := strings.Cut(strings.ToLower(strings.TrimSpace(pair)), "=")
			switch attribute {
			case "":
			case "domain", "samesite":
				cookie[attribute] = value
			case "expires": // some servers write the date with hyphens
				_, date, _ := strings.Cut(pair, "=")
				cookie[attribute] = strings.ReplaceAll(date, "-", " ")
			default:
				_, cookie[attribute], _ = strings.Cut(pair, "=")
			}
		}
		for cookies[name] != nil { // it is set for several paths
			name += "+"
		}
		cookies[name] = cookie
	}
	return cookies
}

// isSkewedExpiry reports whether a finding is about a time of expiry that two clocks can give.
func isSkewedExpiry(f finding) bool {
	return f.maybeClock && strings.HasPrefix(f.Field, headerPrefix) && strings.HasSuffix(f.Field, "expires")
}

// findExportRule returns the rule that excuses a finding in a header of r because a browser has recorded that, or "".
func findExportRule(r *inspector.Request, f finding) Rule {
	missing := formatValue(absent{})
	// For a body from its cache, a browser may have only the headers of "Not modified".
	isFromCache := r.Response.Content != "" && r.Response.Header.Get("content-type") == ""
	switch {
	case !strings.HasPrefix(f.Field, headerPrefix):
	case len(r.Response.Header) == 0:
		return ruleNotRecorded
	case r.Host == "":
	case f.Was == missing && (f.Field == headerPrefix+setCookie || isFromCache):
		return ruleNotRecorded
	case f.Now == missing && gatewayField.MatchString(f.Field):
		return ruleGateway
	case f.Field == headerPrefix+"vary" && f.now == "": // it has added to the list
		return ruleGateway
	case f.Field == headerPrefix+"location" && f.was == "https://"+r.Request.Header.Get("host")+f.now: // it has ended TLS
		return ruleGateway
	}
	return ""
}
