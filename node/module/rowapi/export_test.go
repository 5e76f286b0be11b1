//go:build linux

package rowapi

import "time"

const MaxScans, MaxTenantSlots, MaxTenantCalls = maxSlots, maxTenantSlots, maxTenantCalls

const MaxTenantBytes = maxTenantBytes

func (s *Service) SetScanTimeout(d time.Duration) { s.scanTimeout = d }

// WaitForScans returns once all scans have released their slots.
func (s *Service) WaitForScans() { s.activeScans.Wait() }

// OpenReflection lets observers use reflection, which echoes what they send.
func (s *Service) OpenReflection() { s.openReflection = true }
