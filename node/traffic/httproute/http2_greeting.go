package httproute

import (
	"encoding/binary"
	"math"
	"slices"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
)

const (
	// greetingWait is how long a diverted stream waits for the application's settings. It is also how long
	// a caller that does not wait for them may take to open a stream.
	greetingWait = 250 * time.Millisecond
	// assumedStreams is the limit that callers keep to until they have settings (RFC 9113, section 6.5.2).
	assumedStreams = 100
	// settingNoPriorities must not change after a peer's first SETTINGS frame (RFC 9218, section 2.1).
	settingNoPriorities http2.SettingID = 0x9
)

// greeting is the state of the first exchange of settings.
//
// A response must follow the server's settings, and a caller takes the first ones as final in some respects.
// They should therefore be the application's. The router sends its own only if that is absent or stalled.
type greeting struct {
	// greeted is set once the caller has got settings, and acked once its own have been acknowledged.
	greeted, acked bool
	// stoodIn is set if the first settings were the router's.
	stoodIn bool
	// If the router came before the application, one acknowledgement is not to be passed on.
	dropCallerAck, dropAppAck bool
}

// awaitsGreeting reports whether the first diverted stream is in awaitGreetingLocked.
func (c *http2Conn) awaitsGreeting() bool { return c.isMixed() && !c.greeted }

// awaitGreetingLocked returns once the caller can be sent frames of a diverted stream.
func (c *http2Conn) awaitGreetingLocked() {
	if !c.greeted {
		c.awaitLocked(greetingWait, func() bool { return c.greeted || c.caller.ending != endNotYet })
	}
	// Without a limit, the caller might open more streams than the application turns out to allow.
	c.greetLocked(http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: assumedStreams})
}

// greetLocked sends what must precede a diverted response, unless the application has done so.
func (c *http2Conn) greetLocked(settings ...http2.Setting) {
	if !c.greeted {
		c.greeted, c.stoodIn, c.dropCallerAck = true, true, true
		c.caller.sendSettings(settings...)
	}
	if !c.acked && c.caller.hasSettings {
		c.acked, c.dropAppAck = true, true
		c.caller.send(http2.FrameSettings, http2.FlagSettingsAck, 0, nil)
	}
}

// passSettingsLocked forwards the application's settings, as far as the router's own have left them open.
func (c *http2Conn) passSettingsLocked(f *frame) {
	settings := parseSettings(f)
	isLimit := func(s http2.Setting) bool { return s.ID == http2.SettingMaxConcurrentStreams }
	if !c.app.hasSettings && !slices.ContainsFunc(settings, isLimit) {
		settings = append(settings, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: math.MaxInt32})
	}
	if c.stoodIn {
		c.caller.sendSettings(slices.DeleteFunc(settings, func(s http2.Setting) bool { return s.ID == settingNoPriorities })...)
	} else {
		c.caller.write(f.raw)
	}
	c.app.applySettings(f)
	c.caller.in.allow(c.app.frameSize, c.app.tableSize)
	c.greeted = true
	c.changed.Broadcast()
}

func parseSettings(f *frame) (settings []http2.Setting) {
	for s := range slices.Chunk(f.Payload, h2.SettingSize) {
		settings = append(settings, http2.Setting{ID: http2.SettingID(binary.BigEndian.Uint16(s)), Val: binary.BigEndian.Uint32(s[2:])})
	}
	return settings
}
