//go:build linux

package rowapi

const MaxScans, MaxWatches, MaxProfiles = maxScans, maxWatches, maxProfiles
