package httpfilter

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"trivet/internal/http/http1"
)

// A link is any URL of a workload with a key in one of these query parameters. Unlike a reserved
// path, they survive a proxy that routes by prefix or rewrites the path.
const (
	setParameter   = KeyName
	clearParameter = KeyName + "-off"
)

// freshParameter has a random value in the URL that a link leads to. Otherwise a cache could
// supply the page from before the cookie changed.
const freshParameter = KeyName + "-at"

// cookieLifetime outlasts a working day, with its restarts of the intercept. It is limited because
// nobody answers the link that clears the cookie once the intercept has ended.
const cookieLifetime = 12 * time.Hour

// Links holds the URLs that put a browser into an intercept and take it out.
type Links struct {
	// Set stores the key as a cookie, and Clear removes that.
	Set   string `json:"link,omitempty"`
	Clear string `json:"clearLink,omitempty"`
}

// NewLinks returns the links for a key. page is a URL without a query. If it is empty, the links
// are only queries, which can be appended to the URL of any page.
func NewLinks(page, key string) Links {
	value := "=" + url.QueryEscape(key)
	return Links{Set: page + "?" + setParameter + value, Clear: page + "?" + clearParameter + value}
}

// IsLink reports whether req opens one of the [Links] for the key of f. The other conditions of f
// do not matter, because they concern the requests that follow.
func (f *Filter) IsLink(req *http1.Request) bool {
	if !f.HasKey() || (string(req.Method) != http.MethodGet && string(req.Method) != http.MethodHead) {
		return false
	}
	_, query, _ := bytes.Cut(req.Target, []byte("?"))
	if !bytes.Contains(query, []byte(KeyName)) {
		return false // this spares most requests the parsing
	}
	key, _, _ := parseLink(string(query))
	for _, h := range f.headers {
		if h.name == KeyHeader && isKey([]byte(key), h.text) {
			return true
		}
	}
	return false
}

// parseLink returns the key in a query, if it has one, and the parameters that are not trivet's.
func parseLink(query string) (key string, clears bool, others []string) {
	for parameter := range strings.SplitSeq(query, "&") {
		switch name, value, _ := strings.Cut(parameter, "="); name {
		case setParameter, clearParameter:
			key, _ = url.QueryUnescape(value) // empty if malformed, which is nobody's key
			clears = name == clearParameter
		case freshParameter, "":
		default:
			others = append(others, parameter)
		}
	}
	return key, clears, others
}

// ServeLink answers a request that [Filter.IsLink] has accepted. It sets or clears the cookie, and
// redirects to the same page without the key.
func ServeLink(w http.ResponseWriter, r *http.Request) {
	key, clears, others := parseLink(r.URL.RawQuery)
	// A browser withholds a strict cookie after a link from another site, such as a chat.
	cookie := &http.Cookie{
		Name:     KeyName,
		Value:    url.PathEscape(key),
		Path:     "/",
		MaxAge:   int(cookieLifetime.Seconds()),
		HttpOnly: true,
		SameSite: http.SameSiteLaxMode,
		Secure:   strings.HasPrefix(r.Header.Get("X-Forwarded-Proto"), "https"),
	}
	if clears {
		cookie.Value, cookie.MaxAge = "", -1
	}
	http.SetCookie(w, cookie)
	w.Header().Set("Cache-Control", "no-store")
	w.Header().Set("Clear-Site-Data", `"cache"`) // scripts and styles; browsers obey it only over HTTPS
	// A reference that is only a query keeps the browser's scheme, host and path (RFC 3986, section
	// 5.2.2). So no request can lead to another site, and a proxy's rewriting does not matter.
	w.Header().Set("Location", "?"+strings.Join(append(others, freshParameter+"="+strings.ToLower(rand.Text()[:6])), "&"))
	w.WriteHeader(http.StatusFound)
	fmt.Fprintln(w, "trivet: open this link in a browser")
}
