package sctp

import (
	"encoding/binary"
	"errors"
	"log"
	"net"
)

// SCTPListener is a server that keeps no state for its associations.
type SCTPListener struct {
	sockets  []*net.IPConn
	requests chan *SCTPConn
}

// ListenSCTP listens on a port of all local addresses. Each address has its own socket, so that replies have the right source.
func ListenSCTP(_ string, local *SCTPAddr) (*SCTPListener, error) {
	addresses, err := net.InterfaceAddrs()
	if err != nil {
		return nil, err
	}
	l := &SCTPListener{requests: make(chan *SCTPConn)}
	for _, address := range addresses {
		ip := address.(*net.IPNet).IP
		if ip.IsLinkLocalUnicast() {
			continue
		}
		socket, err := net.ListenIP(rawNetwork, &net.IPAddr{IP: ip})
		if err != nil {
			return nil, errors.Join(err, l.Close())
		}
		l.sockets = append(l.sockets, socket)
		go l.serve(socket, uint16(local.Port))
	}
	return l, nil
}

// AcceptSCTP returns the next association whose client has sent its request.
func (l *SCTPListener) AcceptSCTP() (*SCTPConn, error) {
	return <-l.requests, nil
}

// Close closes the sockets.
func (l *SCTPListener) Close() (err error) {
	for _, socket := range l.sockets {
		err = errors.Join(err, socket.Close())
	}
	return err
}

func (l *SCTPListener) serve(socket *net.IPConn, port uint16) {
	for {
		p, sender, err := readPacket(socket, port)
		if err != nil {
			log.Printf("SCTP listener on %v ends: %v", socket.LocalAddr(), err)
			return
		}
		remote := &SCTPAddr{net.UDPAddr{IP: sender, Port: int(p.sourcePort)}}
		c := &SCTPConn{socket: socket, localPort: port, remote: remote, tag: p.tag, isServer: true}
		switch p.chunk {
		case chunkInit:
			c.tag = binary.BigEndian.Uint32(p.value)
			err = c.send(chunkInitAck, append(initValue(c.tag), cookieParameter...))
		case chunkCookieEcho:
			err = c.send(chunkCookieAck, nil)
		case chunkData:
			c.request = p.value[dataHeaderSize:]
			l.requests <- c
		}
		if err != nil {
			log.Printf("cannot answer %v: %v", remote, err)
		}
	}
}
