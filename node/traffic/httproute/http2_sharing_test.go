package httproute

import (
	"math"
	"testing"
	"time"

	"golang.org/x/net/http2"

	"trivet/internal/http/h2"
)

var noPriorities = http2.Setting{ID: settingNoPriorities, Val: 1}

func (p framePeer) expectSettings(want ...http2.Setting) {
	p.t.Helper()
	var got []http2.Setting
	_ = p.await(http2.FrameSettings).(*http2.SettingsFrame).ForeachSetting(func(s http2.Setting) error {
		got = append(got, s)
		return nil
	})
	p.check([]any{want}, []any{got})
}

// Callers that use nghttp2 end a connection if this setting changes.
func TestFirstSettingsAreFinal(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client := f.call("").startFrames(http2Preface)
	start := time.Now()
	client.post(1, "x-dev", "body")
	f.accept(f.app, http2Preface).startFrames("", noPriorities)
	first := client.await(http2.FrameSettings).(*http2.SettingsFrame)
	if _, isApps := first.Value(settingNoPriorities); !isApps && time.Since(start) < greetingWait {
		t.Error("the router has not waited for the application's settings")
	}
	f.accept(f.dev, http2Preface).startFrames("").expectData(1, "body")
}

func TestLateSettingsChangeOnlyWhatMayChange(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client := f.call("").startFrames(http2Preface)
	client.post(1, "x-dev", "body")
	client.expectSettings(http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: assumedStreams})
	window := http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 20}
	f.accept(f.app, http2Preface).startFrames("", noPriorities, window)
	client.expectSettings(window, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: math.MaxInt32})
}

func TestOwnersExcessIsRefused(t *testing.T) {
	c := startMixed(t, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 5})
	c.server.sendHeaders(1, true, ":status", "200")
	c.client.expectStatus(1, "200")
	for _, id := range []uint32{5, 7} {
		c.client.post(id, "x-dev", "body")
		c.laptop.expectData(id, "body")
	}
	c.client.expectStatus(7, "503")
	c.laptop.expectStreamReset(7, http2.ErrCodeCancel)
	c.client.post(9, "x-dev", "never sent")
	c.client.expectStatus(9, "503")

	c.client.post(11, "x-other", "served")
	c.server.expectData(11, "served")
	for _, id := range []uint32{3, 5} {
		c.laptop.sendHeaders(id, true, ":status", "200")
		c.client.expectStatus(id, "200")
	}
	c.client.post(13, "x-dev", "served")
	c.laptop.expectData(13, "served")
}

func TestSlowLaptopLeavesStreamsFree(t *testing.T) {
	c := startMixed(t, http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 4})
	time.Sleep(briefDuration) // the laptop's work
	c.laptop.sendHeaders(3, true, ":status", "200")
	c.client.expectStatus(3, "200")
	for _, id := range []uint32{5, 7, 9} {
		c.client.post(id, "x-dev", "body")
	}
	c.client.expectStatus(9, "503")
	c.wantEvent(Crowded)
	c.laptop.expectData(5, "body")
	c.laptop.expectData(7, "body")
	c.laptop.sendHeaders(7, true, ":status", "200")
	c.client.expectStatus(7, "200")
	c.client.post(11, "x-dev", "next")
	c.laptop.expectData(11, "next")
}

func TestOwnersOwnConnectionKeepsOneStreamFree(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	client := f.call("").startFrames(http2Preface)
	f.accept(f.app, http2Preface).startFrames("", http2.Setting{ID: http2.SettingMaxConcurrentStreams, Val: 4})
	client.await(http2.FrameSettings)
	for id := uint32(1); id <= 7; id += 2 {
		client.post(id, "x-dev", "body")
	}
	laptop := f.accept(f.dev, http2Preface).startFrames("")
	client.expectStatus(7, "503")
	laptop.expectData(1, "body")
	laptop.sendHeaders(5, true, ":status", "200")
	client.expectStatus(5, "200")
}

func TestDrainWaitsForAQuietMoment(t *testing.T) {
	c := startStream(t)
	close(c.drain)
	for id := uint32(3); id < 200; id += 2 {
		c.client.post(id, "x-other", "body")
		c.server.expectData(id, "body")
		c.server.sendHeaders(id-2, true, ":status", "200")
		c.client.expectStatus(id-2, "200")
	}
	c.server.sendHeaders(199, true, ":status", "200")
	c.client.expectStatus(199, "200")
	c.client.expectGoAway(h2.MaxStream)
}

func TestBusyCallerIsAskedAtTheEndOfADrain(t *testing.T) {
	c := startStream(t)
	close(c.lastCall)
	c.client.expectGoAway(h2.MaxStream)
	c.server.sendHeaders(1, true, ":status", "200")
	c.client.expectStatus(1, "200")
}
