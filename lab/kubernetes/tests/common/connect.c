// Looks up a name with the C library, and connects to its first address. Exits with 1 if the lookup fails, and with 2 if the
// connection is not open within 900 ms. That timeout is shorter than TCP's first SYN retransmission.
#include <netdb.h>
#include <sys/socket.h>
#include <sys/time.h>

int main(int count, char **arguments) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    if (count != 3 || getaddrinfo(arguments[1], arguments[2], &hints, &found) != 0) {
        return 1;
    }
    struct timeval timeout = {.tv_usec = 900000};
    int stream = socket(found->ai_family, SOCK_STREAM, 0);
    setsockopt(stream, SOL_SOCKET, SO_SNDTIMEO, &timeout, sizeof timeout);
    return connect(stream, found->ai_addr, found->ai_addrlen) == 0 ? 0 : 2;
}
