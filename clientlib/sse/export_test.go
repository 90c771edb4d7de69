package sse

import "github.com/fanfare-io/fanfare/clientlib"

// FrameBlock encodes a frame as a complete event, including its id.
func FrameBlock(s clientlib.Stream, f *clientlib.Frame, json bool) []byte {
	encoding := formatPlain
	if json {
		encoding = formatJSON
	}
	var id []byte
	if !f.Ephemeral {
		id = appendID(nil, []clientlib.Position{f.Position})
	}
	return append(id, frameBlock(s, f, encoding)...)
}
