// Package sctp stands in for agnhost's SCTP library on kernels without SCTP sockets.
//
// It sends the handshake, one request and one reply through raw sockets, so conntrack, NAT and policies see valid SCTP
// packets. It acknowledges no data, and therefore works only with itself.
package sctp

import (
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"time"
)

const (
	rawNetwork        = "ip:132"
	handshakeTries    = 10
	retransmitTimeout = time.Second
	firstDynamicPort  = 49152
)

// SCTPAddr is an IP address with a port.
type SCTPAddr struct{ net.UDPAddr }

// ResolveSCTPAddr resolves HOST:PORT.
func ResolveSCTPAddr(_, address string) (*SCTPAddr, error) {
	resolved, err := net.ResolveUDPAddr("udp", address)
	if err != nil {
		return nil, err
	}
	return &SCTPAddr{*resolved}, nil
}

// SCTPConn is one end of an association. Both ends use the client's verification tag.
type SCTPConn struct {
	socket    *net.IPConn
	localPort uint16
	remote    *SCTPAddr
	tag       uint32
	// isServer is true if the socket belongs to a listener, which has already received the request.
	isServer bool
	request  []byte
}

// DialSCTP performs the handshake with a server.
func DialSCTP(_ string, _, remote *SCTPAddr) (*SCTPConn, error) {
	socket, err := net.DialIP(rawNetwork, nil, &net.IPAddr{IP: remote.IP})
	if err != nil {
		return nil, err
	}
	port := firstDynamicPort + rand.N(1<<16-firstDynamicPort)
	c := &SCTPConn{socket: socket, localPort: uint16(port), remote: remote, tag: rand.Uint32() | 1}
	if err := c.exchange(chunkInit, initValue(c.tag), chunkInitAck); err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	if err := c.exchange(chunkCookieEcho, cookieParameter[4:], chunkCookieAck); err != nil {
		return nil, errors.Join(err, socket.Close())
	}
	return c, c.SetReadDeadline(time.Time{})
}

// Read returns the peer's message.
func (c *SCTPConn) Read(buffer []byte) (int, error) {
	if c.isServer {
		return copy(buffer, c.request), nil
	}
	value, err := c.receive(chunkData)
	if err != nil {
		return 0, err
	}
	return copy(buffer, value[dataHeaderSize:]), nil
}

// Write sends a message in one packet, which is never retransmitted.
func (c *SCTPConn) Write(message []byte) (int, error) {
	return len(message), c.send(chunkData, append(make([]byte, dataHeaderSize), message...))
}

// Close aborts a client's association, so that its conntrack entries expire soon.
func (c *SCTPConn) Close() error {
	if c.isServer {
		return nil
	}
	return errors.Join(c.send(chunkAbort, nil), c.socket.Close())
}

// SetReadDeadline limits how long a client waits for the reply.
func (c *SCTPConn) SetReadDeadline(deadline time.Time) error {
	return c.socket.SetReadDeadline(deadline)
}

// SCTPRemoteAddr returns the peer's address.
func (c *SCTPConn) SCTPRemoteAddr(int) (*SCTPAddr, error) {
	return c.remote, nil
}

func (c *SCTPConn) exchange(chunk byte, value []byte, reply byte) error {
	for range handshakeTries {
		if err := c.send(chunk, value); err != nil {
			return err
		}
		if err := c.SetReadDeadline(time.Now().Add(retransmitTimeout)); err != nil {
			return err
		}
		if _, err := c.receive(reply); !errors.Is(err, os.ErrDeadlineExceeded) {
			return err
		}
	}
	return os.ErrDeadlineExceeded
}

func (c *SCTPConn) send(chunk byte, value []byte) (err error) {
	wire := packet{c.localPort, uint16(c.remote.Port), c.tag, chunk, value}.encode()
	if c.isServer {
		_, err = c.socket.WriteToIP(wire, &net.IPAddr{IP: c.remote.IP})
	} else {
		_, err = c.socket.Write(wire)
	}
	return err
}

func (c *SCTPConn) receive(chunk byte) ([]byte, error) {
	for {
		p, _, err := readPacket(c.socket, c.localPort)
		if err != nil {
			return nil, err
		}
		if int(p.sourcePort) == c.remote.Port && p.tag == c.tag && p.chunk == chunk {
			return p.value, nil
		}
	}
}

// readPacket returns the next valid packet for a port, and its sender. A raw socket receives the packets of all ports.
func readPacket(socket *net.IPConn, port uint16) (packet, net.IP, error) {
	buffer := make([]byte, maxPacketSize)
	for {
		size, sender, err := socket.ReadFromIP(buffer)
		if err != nil {
			return packet{}, nil, err
		}
		if p, ok := decode(buffer[:size]); ok && p.destinationPort == port {
			return p, sender.IP, nil
		}
	}
}
