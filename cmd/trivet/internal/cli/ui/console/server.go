package console

import (
	"context"
	"crypto/rand"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"path"
	"strconv"
	"strings"
	"sync"
	"time"

	"trivet/client"
	"trivet/internal/auth/pki"
	"trivet/internal/kube/kubeaccess"
)

//go:embed static templates
var files embed.FS

const (
	contentSecurityPolicy = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; " +
		"frame-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
	// maxFormBytes is far more than the few short fields of any form.
	maxFormBytes = 1 << 20
	// readTimeout also bounds idle connections.
	readTimeout     = 30 * time.Second
	shutdownTimeout = time.Second
)

// Config configures a [Server].
type Config struct {
	// Port is the TCP port on 127.0.0.1. Zero selects a free one.
	Port int
	// Published listens on all IPv4 addresses instead. It is for a container whose engine
	// forwards the same port from the user's 127.0.0.1.
	Published bool
	// Context is the name under which the user knows the cluster.
	Context string
	// ClusterArgs are the flags that select the cluster in a command.
	ClusterArgs []string
	// Identity, Pool and Kubernetes are passed on in each [Request].
	Identity   pki.ID
	Pool       *client.Pool
	Kubernetes *kubeaccess.Cluster
	// Login implements [Request.PoolWith] on Kubernetes.
	Login func(context.Context, []client.Role) (*client.Pool, error)
	// Sections are in the order in which the navigation lists them.
	Sections []Section
	// PrintLink shows a new login link in the user's terminal.
	PrintLink func(link string)
}

// A Server serves the console to one user.
type Server struct {
	cfg      Config
	listener net.Listener
	// prefix is the secret first path segment of all pages, with a leading slash. Cookies
	// ignore ports, so only the path keeps the session from other servers on loopback.
	prefix  string
	session string // the cookie's value
	tokens  tokenStore

	observeOnce sync.Once
	canObserve  bool

	pages           *http.ServeMux // requires the session
	layout          *template.Template
	styles, scripts []string // URLs of the sections' files
}

// Listen opens the console's port. The caller must call [Server.Serve], which closes it.
func Listen(cfg Config) (_ *Server, err error) {
	s := &Server{cfg: cfg, prefix: "/" + strings.ToLower(rand.Text()[:16]), session: rand.Text(), pages: http.NewServeMux()}
	s.layout, err = template.New("").Funcs(s.funcs()).ParseFS(files, "templates/*.html")
	if err != nil {
		return nil, err
	}
	for _, section := range cfg.Sections {
		if err := s.addSection(section); err != nil {
			return nil, err
		}
	}
	s.pages.HandleFunc("GET "+s.prefix+"/{$}", s.redirectHome)
	s.pages.Handle("GET "+s.prefix+"/", s.servePage(nil, Page{Title: "Not found", Refresh: NoRefresh, Load: func(*Request) (any, error) {
		return nil, NotFoundf("the console has no such page").WithHint("choose a page from the navigation")
	}}))
	host := "127.0.0.1"
	if cfg.Published {
		host = "0.0.0.0"
	}
	s.listener, err = net.Listen("tcp4", net.JoinHostPort(host, strconv.Itoa(cfg.Port)))
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *Server) addSection(section Section) error {
	templates, err := s.loadFiles(section)
	if err != nil {
		return err
	}
	for _, page := range section.Pages {
		if templates.Lookup(page.Template) == nil {
			return fmt.Errorf("page %s: no template %q", page.Path, page.Template)
		}
		s.pages.Handle("GET "+s.prefix+page.Path, s.servePage(templates, page))
	}
	for _, action := range section.Actions {
		s.pages.Handle("POST "+s.prefix+action.Path, s.serveAction(action))
	}
	for _, download := range section.Downloads {
		s.pages.Handle("GET "+s.prefix+download.Path, s.serveDownload(download))
	}
	for pattern, frame := range section.Frames {
		s.pages.HandleFunc("GET "+s.prefix+pattern, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Security-Policy", "default-src 'none'")
			w.Header().Set("X-Frame-Options", "SAMEORIGIN")
			frame.ServeHTTP(w, r)
		})
	}
	return nil
}

// loadFiles parses the templates of a section and registers its styles and scripts.
func (s *Server) loadFiles(section Section) (*template.Template, error) {
	templates, err := s.layout.Clone()
	if err != nil {
		return nil, err
	}
	templates.Funcs(section.Funcs)
	return templates, fs.WalkDir(section.Files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		link := s.link("static", entry.Name())
		switch path.Ext(name) {
		case ".html":
			_, err = templates.ParseFS(section.Files, name)
			return err
		case ".css":
			s.styles = append(s.styles, link)
		case ".js":
			s.scripts = append(s.scripts, link)
		}
		s.pages.HandleFunc("GET "+link, func(w http.ResponseWriter, r *http.Request) { http.ServeFileFS(w, r, section.Files, name) })
		return nil
	})
}

// Serve serves until ctx is done, then closes the sections and returns nil.
func (s *Server) Serve(ctx context.Context) (err error) {
	server := &http.Server{
		Handler: s.newHandler(), ReadHeaderTimeout: readTimeout, IdleTimeout: readTimeout,
		BaseContext: func(net.Listener) context.Context { return ctx },
	}
	stop := context.AfterFunc(ctx, func() { _ = s.listener.Close() })
	defer stop()
	if err = server.Serve(s.listener); errors.Is(err, net.ErrClosed) {
		err = nil
	}
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout)
	defer cancel()
	if server.Shutdown(grace) != nil {
		_ = server.Close() // browsers hold spare connections open
	}
	for _, section := range s.cfg.Sections {
		if section.Close != nil {
			section.Close()
		}
	}
	return err
}

func (s *Server) newHandler() http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /static/", http.FileServerFS(files))
	mux.HandleFunc("GET /login", s.logIn)
	mux.HandleFunc("POST /login", s.printNewLink)
	mux.HandleFunc("/", s.requireSession)
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		h := w.Header()
		h.Set("Content-Security-Policy", contentSecurityPolicy)
		h.Set("Cross-Origin-Opener-Policy", "same-origin")
		h.Set("Cross-Origin-Resource-Policy", "same-origin")
		h.Set("Referrer-Policy", "same-origin")
		h.Set("X-Content-Type-Options", "nosniff")
		h.Set("Cache-Control", "no-store")
		if err := checkOrigin(r); err != nil {
			http.Error(w, err.Error(), http.StatusForbidden)
			return
		}
		r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
		mux.ServeHTTP(w, r)
	})
}

// checkOrigin rejects DNS rebinding and requests from other origins. Unlike
// [http.CrossOriginProtection], it covers GET, because pages run queries. The port of the
// host is free so that the console works through an SSH tunnel.
func checkOrigin(r *http.Request) error {
	if host := (&url.URL{Host: r.Host}).Hostname(); host != "127.0.0.1" && host != "localhost" && host != "::1" {
		return errors.New("the console answers only to 127.0.0.1 and localhost")
	}
	origin, site := r.Header.Get("Origin"), r.Header.Get("Sec-Fetch-Site")
	// A terminal that runs in a browser opens the login link from its own site.
	opensLink := r.Method == http.MethodGet && r.URL.Path == "/login" && r.Header.Get("Sec-Fetch-Dest") == "document"
	otherOrigin := origin != "" && origin != "http://"+r.Host
	otherSite := site == "cross-site" || site == "same-site"
	if otherOrigin || (otherSite && !opensLink) {
		return errors.New("the console refuses requests from other sites; paste the link into the address bar")
	}
	return nil
}
