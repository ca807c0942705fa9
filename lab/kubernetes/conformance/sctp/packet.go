package sctp

import (
	"encoding/binary"
	"hash/crc32"
)

// Chunk types (RFC 9260, section 3.2).
const (
	chunkData       = 0
	chunkInit       = 1
	chunkInitAck    = 2
	chunkAbort      = 6
	chunkCookieEcho = 10
	chunkCookieAck  = 11
)

const (
	commonHeaderSize = 12
	chunkHeaderSize  = 4
	dataHeaderSize   = 12
	initSize         = 16
	maxPacketSize    = 65535
	// unfragmented sets the flags B and E of a DATA chunk (section 3.3.1).
	unfragmented = 3
)

// cookieParameter is a State Cookie parameter with four zero bytes (section 3.3.3).
var cookieParameter = []byte{0, 7, 0, 8, 0, 0, 0, 0}

// packet is an SCTP packet with one chunk.
type packet struct {
	sourcePort, destinationPort uint16
	tag                         uint32
	chunk                       byte
	value                       []byte
}

func (p packet) encode() []byte {
	wire := make([]byte, commonHeaderSize+chunkHeaderSize+(len(p.value)+3)/4*4)
	binary.BigEndian.PutUint16(wire, p.sourcePort)
	binary.BigEndian.PutUint16(wire[2:], p.destinationPort)
	// The packet of an INIT has no verification tag (section 8.5.1).
	if p.chunk != chunkInit {
		binary.BigEndian.PutUint32(wire[4:], p.tag)
	}
	wire[12] = p.chunk
	if p.chunk == chunkData {
		wire[13] = unfragmented
	}
	binary.BigEndian.PutUint16(wire[14:], uint16(chunkHeaderSize+len(p.value)))
	copy(wire[16:], p.value)
	binary.LittleEndian.PutUint32(wire[8:], checksum(wire))
	return wire
}

// decode returns false for a truncated packet, and for a wrong checksum, as faulty NAT would cause.
func decode(wire []byte) (packet, bool) {
	const start = commonHeaderSize + chunkHeaderSize
	if len(wire) < start || binary.LittleEndian.Uint32(wire[8:]) != checksum(wire) {
		return packet{}, false
	}
	end := commonHeaderSize + int(binary.BigEndian.Uint16(wire[14:]))
	if end < start || end > len(wire) {
		return packet{}, false
	}
	p := packet{
		sourcePort:      binary.BigEndian.Uint16(wire),
		destinationPort: binary.BigEndian.Uint16(wire[2:]),
		tag:             binary.BigEndian.Uint32(wire[4:]),
		chunk:           wire[12],
		value:           append([]byte(nil), wire[start:end]...),
	}
	switch p.chunk {
	case chunkInit:
		return p, len(p.value) >= initSize
	case chunkData:
		return p, len(p.value) >= dataHeaderSize
	}
	return p, true
}

// checksum returns the CRC32c of a packet, with its checksum field taken as zero (section 6.8).
func checksum(wire []byte) uint32 {
	hash := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	hash.Write(wire[:8])
	hash.Write(make([]byte, 4))
	hash.Write(wire[commonHeaderSize:])
	return hash.Sum32()
}

// initValue returns the fields of INIT and INIT ACK: a window of 64 KiB, one stream each way, and the first TSN 0.
func initValue(tag uint32) []byte {
	return append(binary.BigEndian.AppendUint32(nil, tag), 0, 1, 0, 0, 0, 1, 0, 1, 0, 0, 0, 0)
}
