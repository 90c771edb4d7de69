//go:build !linux

package bench

func readUsage(string, int) (Usage, error) { return Usage{}, ErrUsageUnsupported }
