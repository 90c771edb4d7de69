package sse

import "github.com/fanfare-io/fanfare/clientlib"

// EncodeFrame encodes a frame as a complete event, including its id.
func EncodeFrame(s clientlib.Stream, f *clientlib.Frame, json bool) []byte {
	encoding := formatPlain
	if json {
		encoding = formatJSON
	}
	encoded := encodeFrame(s, f, encoding)
	if f.Ephemeral {
		return encoded
	}
	return insertID(encoded, []streamProgress{{position: f.Position}})
}
