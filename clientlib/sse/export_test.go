package sse

import "github.com/fanfare-io/fanfare/clientlib"

// FrameBlock encodes a frame as a complete event, including its id.
func FrameBlock(s clientlib.Stream, f *clientlib.Frame, json bool) []byte {
	encoding := formatPlain
	if json {
		encoding = formatJSON
	}
	block := frameBlock(s, f, encoding)
	if f.Ephemeral {
		return block
	}
	return insertID(block, []streamProgress{{position: f.Position}})
}
