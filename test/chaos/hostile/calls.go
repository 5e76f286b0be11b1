package hostile

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	"trivet/internal/auth/rpcroles"
	"trivet/internal/timing/retry"
	"trivet/proto/telepresence/agentsvc"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/proto/trivet/session/v1/sessionsvc"
)

const (
	versionMethod = managersvc.Manager_Version_FullMethodName
	lookupMethod  = agentsvc.Agent_Lookup_FullMethodName
	enrollMethod  = operatorsvc.Enrollment_Enroll_FullMethodName
)

// paddings has a value for each limit that a server might check first.
var paddings = []string{strings.Repeat("x", 500_000), strings.Repeat("x", 30_000), strings.Repeat("x", 3000), strings.Repeat("x", 50)}

// errRefused wraps the gRPC status of a call that got no response message.
var errRefused = errors.New("refused")

// A channel makes gRPC calls without any of a client's restraint.
type channel struct {
	*raid
	transport *http.Transport
}

// newChannel returns a channel that lasts until ctx is done.
func (r *raid) newChannel(ctx context.Context, open opener) channel {
	t := &http.Transport{
		Protocols: new(http.Protocols), MaxConnsPerHost: 8,
		DialContext: func(context.Context, string, string) (net.Conn, error) { return open(r, ctx) },
	}
	t.Protocols.SetUnencryptedHTTP2(true)
	return channel{r, t}
}

// messagePrefix returns the start of a gRPC message of the given size.
func messagePrefix(size int) []byte { return binary.BigEndian.AppendUint32([]byte{0}, uint32(size)) }

func (c channel) start(ctx context.Context, method string, body io.Reader) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://trivet"+method, body)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/grpc")
	return c.transport.RoundTrip(req)
}

// call sends one message and reads the first of the response into out, which may be nil.
func (c channel) call(ctx context.Context, timeout time.Duration, method string, in, out proto.Message) error {
	data, err := proto.Marshal(in)
	if err := errors.Join(err, c.pace.requests.Wait(ctx)); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := c.start(ctx, method, io.MultiReader(bytes.NewReader(messagePrefix(len(data))), bytes.NewReader(data)))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	var prefix [5]byte
	if _, err := io.ReadFull(resp.Body, prefix[:]); err != nil {
		reason := cmp.Or(resp.Header.Get("Grpc-Message"), resp.Trailer.Get("Grpc-Message"), err.Error())
		return fmt.Errorf("%s %w: %s", method, errRefused, reason)
	}
	data = make([]byte, binary.BigEndian.Uint32(prefix[1:]))
	if _, err := io.ReadFull(resp.Body, data); err != nil || out == nil {
		return err
	}
	return proto.Unmarshal(data, out)
}

// abuse is like call for a hostile message.
func (c channel) abuse(ctx context.Context, timeout time.Duration, method string, in, out proto.Message) error {
	err := c.call(ctx, timeout, method, in, out)
	if err == nil || errors.Is(err, errRefused) {
		c.landed.Store(true)
	}
	return err
}

func (r *raid) sendOversizedNames(ctx context.Context) error {
	c := r.newChannel(ctx, (*raid).openAPI)
	return r.repeat(ctx, func(i int) error {
		name := paddings[i/2%len(paddings)]
		if i%2 == 0 {
			req := &sessionv1.OpenSessionRequest{Name: name, Namespace: r.Namespace}
			return c.abuse(ctx, patience, sessionsvc.Sessions_OpenSession_FullMethodName, req, nil)
		}
		info := &manager.ClientInfo{Name: name, Namespace: r.Namespace, InstallId: "x", Product: "x", Version: "2.22.0"}
		return c.abuse(ctx, patience, managersvc.Manager_ArriveAsClient_FullMethodName, info, nil)
	})
}

// openSession returns "" if the server refuses.
func (c channel) openSession(ctx context.Context) (id string) {
	var session sessionv1.Session
	req := &sessionv1.OpenSessionRequest{Namespace: c.Namespace}
	_ = c.abuse(ctx, patience, sessionsvc.Sessions_OpenSession_FullMethodName, req, &session)
	return session.GetId()
}

// guessSessions makes calls that an agent cannot refuse without asking a server.
func (r *raid) guessSessions(ctx context.Context) error {
	c := r.newChannel(ctx, (*raid).openTCP)
	return r.repeat(ctx, func(int) error {
		request := &manager.LookupRequest{Session: &manager.SessionInfo{SessionId: fmt.Sprint(rand.Uint64())}, Name: r.Workload}
		return c.abuse(ctx, patience, lookupMethod, request, nil)
	})
}

// requestTypes maps every RPC of the main port that this program knows to its request.
var requestTypes = sync.OnceValues(func() (methods []string, types map[string]protoreflect.MessageDescriptor) {
	types = map[string]protoreflect.MessageDescriptor{}
	for _, method := range slices.Sorted(maps.Keys(rpcroles.Server)) {
		d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(strings.ReplaceAll(method[1:], "/", ".")))
		if err == nil {
			methods, types[method] = append(methods, method), d.(protoreflect.MethodDescriptor).Input()
		}
	}
	return methods, types
})

// callEverything calls random RPCs with messages that get past the first checks.
func (r *raid) callEverything(ctx context.Context) error {
	// Some streams never respond.
	const timeout = 300 * time.Millisecond
	c := r.newChannel(ctx, (*raid).openAPI)
	known := map[protoreflect.Name]string{
		"session_id": c.openSession(ctx), "namespace": r.Namespace, "workload": r.Workload, "agent": r.Workload,
	}
	methods, types := requestTypes()
	return r.repeat(ctx, func(int) error {
		method := methods[rand.IntN(len(methods))]
		request := dynamicpb.NewMessage(types[method])
		pad(request, known, 3)
		return c.abuse(ctx, timeout, method, request, nil)
	})
}

// pad sets the known fields of m, and gives about a third of its other strings a random size.
func pad(m protoreflect.Message, known map[protoreflect.Name]string, depth int) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		text, isKnown := known[f.Name()]
		if !isKnown {
			text = "x"
			if rand.IntN(3) == 0 {
				text = paddings[rand.IntN(len(paddings))]
			}
		}
		value := protoreflect.ValueOfString(text)
		switch {
		case f.IsMap():
			if f.MapKey().Kind() == protoreflect.StringKind && f.MapValue().Kind() == protoreflect.StringKind {
				m.Mutable(f).Map().Set(protoreflect.ValueOfString("x").MapKey(), value)
			}
		case f.Kind() == protoreflect.StringKind && f.IsList():
			m.Mutable(f).List().Append(value)
		case f.Kind() == protoreflect.StringKind:
			m.Set(f, value)
		case f.IsList():
			// Lists of other types stay empty.
		case f.Kind() == protoreflect.BytesKind:
			m.Set(f, protoreflect.ValueOfBytes([]byte(text)))
		case f.Kind() == protoreflect.MessageKind && depth > 0:
			pad(m.Mutable(f).Message(), known, depth-1)
		}
	}
}

const unfinishedSize = 4_190_000

var unfinishedMessage = sync.OnceValue(func() []byte { return append(messagePrefix(unfinishedSize), make([]byte, unfinishedSize-1)...) })

// An unfinishedBody blocks at its end until it is closed.
type unfinishedBody struct {
	io.Reader
	// done is called at the end, and closed is canceled by Close.
	done   func()
	closed context.Context
	cancel context.CancelFunc
}

func (b *unfinishedBody) Read(p []byte) (int, error) {
	n, err := b.Reader.Read(p)
	if err == nil {
		return n, nil
	}
	b.done()
	<-b.closed.Done()
	return 0, b.closed.Err()
}

func (b *unfinishedBody) Close() error {
	b.cancel()
	return nil
}

func (r *raid) sendUnfinishedMessages(ctx context.Context) error {
	c := r.newChannel(ctx, (*raid).openAPI)
	// The first call opens the connection that the others share.
	if err := c.abuse(ctx, patience, versionMethod, &manager.ClientInfo{}, nil); err != nil && !errors.Is(err, errRefused) {
		return err
	}
	var sending atomic.Int64
	for range r.count {
		sending.Add(1)
		body := &unfinishedBody{Reader: bytes.NewReader(unfinishedMessage()), done: sync.OnceFunc(func() { sending.Add(-1) })}
		body.closed, body.cancel = context.WithCancel(ctx)
		r.wg.Go(func() {
			defer body.done()
			if resp, err := c.start(ctx, versionMethod, body); err == nil {
				resp.Body.Close()
			}
		})
	}
	for progress, written := time.Now(), int64(0); sending.Load() > 0 && time.Since(progress) < patience; {
		if err := retry.Sleep(ctx, 50*time.Millisecond); err != nil {
			return err
		}
		if now := r.written.Load(); now > written+maxFrame {
			progress, written = time.Now(), now
		}
	}
	return nil
}
