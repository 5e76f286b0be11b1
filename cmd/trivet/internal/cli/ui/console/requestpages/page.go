package requestpages

import (
	"cmp"
	"slices"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/local/requests/inspector"
)

// page is the data of requests.html.
type page struct {
	*inspector.History
	// Capturing names the intercepts whose requests are being captured.
	Capturing []string
	Bytes     int64
	Evicted   uint64
	// Catch is nil unless the user has started one in the console.
	Catch *catchState
	// List has the newest request first.
	List console.List[inspector.Summary]
	// Statuses has the outcome of each item of List, by ID.
	Statuses map[string]status
	// Until is the start of the newest match in Unix nanoseconds. An export leaves out later ones.
	Until int64
	// Selected is nil if there is nothing to select.
	Selected *selection
}

type selection struct {
	inspector.Detail
	Outcome status
	// Receiver says where a replay goes, and NoReceiver why that is not known.
	Receiver   string
	NoReceiver error
	Revealed   bool
	Err        error
}

func (s *section) loadPage(r *console.Request, h *inspector.History) (any, error) {
	p := page{History: h, Catch: s.catcher.state()}
	for _, process := range h.Processes {
		p.Evicted += process.Evicted
		if process.Run != "" {
			p.Capturing = append(p.Capturing, process.Intercepts...)
		}
	}
	l, err := h.List(r.Context(), r.Param("q"))
	if err != nil {
		return nil, err
	}
	slices.Reverse(l.Matches)
	p.List = console.Paginate(r, l.Matches, nil)
	p.List.Total, p.Bytes = l.Count, l.Bytes
	p.Statuses = s.describeRows(h, p.List.Items)
	if len(l.Matches) > 0 {
		p.Until = l.Matches[0].Start.UnixNano()
		// The selection stays when further requests arrive.
		r.Pin("id", cmp.Or(r.Param("id"), p.List.Items[0].ID))
	}
	if id := r.Param("id"); id != "" {
		defer s.connectOwn(r, h)()
		p.Selected = loadSelection(r, h, id)
	}
	return p, nil
}

// describeRows returns the outcomes of requests by ID. That of a complete exchange can depend on
// its bodies, which are read only when it enters the list.
func (s *section) describeRows(h *inspector.History, rows []inspector.Summary) map[string]status {
	s.mu.Lock()
	defer s.mu.Unlock()
	all, finished := make(map[string]status), make(map[string]status)
	for _, row := range rows {
		if row.Pending || row.Aborted {
			all[row.ID] = describeStatus(h, inspector.Detail{Summary: row})
		} else if known, ok := s.finished[row.ID]; ok {
			all[row.ID], finished[row.ID] = known, known
		} else if d, err := h.Get(row.ID, false); err == nil { // or else it has just been evicted
			all[row.ID] = describeStatus(h, d)
			finished[row.ID] = all[row.ID]
		}
	}
	s.finished = finished
	return all
}

// isRevealed reports whether the user has just asked for the credentials of a request.
func isRevealed(r *console.Request, id string) bool { return r.TakeParam("reveal") == id }

func loadSelection(r *console.Request, h *inspector.History, id string) *selection {
	s := &selection{Revealed: isRevealed(r, id)}
	s.Detail, s.Err = h.Get(id, s.Revealed)
	if s.Err == nil {
		s.Outcome = describeStatus(h, s.Detail)
		s.Receiver, s.NoReceiver = nameReceiver(h, s.Detail)
	}
	s.ID = id // also after an error
	return s
}
