package hop

import (
	"context"
	"errors"
	"net/http"
	"net/http/httputil"
	"net/url"
	"sync"
)

func (h Hop) runReverseProxy(ctx context.Context) error {
	h2c := new(http.Protocols)
	h2c.SetUnencryptedHTTP2(true)
	proxy := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: h.To})
	proxy.Transport = &http.Transport{Protocols: h2c}
	proxy.BufferPool = &bufferPool{sync.Pool{New: func() any { return new(copyBuffer) }}}
	server := &http.Server{Addr: h.Listen, Handler: proxy, Protocols: h2c}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	if err := server.ListenAndServe(); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// copyBuffer has the size that httputil.ReverseProxy would allocate for each response.
type copyBuffer [32 << 10]byte

type bufferPool struct{ pool sync.Pool }

func (p *bufferPool) Get() []byte  { return p.pool.Get().(*copyBuffer)[:] }
func (p *bufferPool) Put(b []byte) { p.pool.Put((*copyBuffer)(b)) }
