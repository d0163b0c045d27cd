// For tests only. Wine 8 lacks this library, which Rust's programs import. As they load it anyway, it also stands in for
// three socket calls that Wine refuses and Windows accepts.
#include <ws2tcpip.h>
#include <string.h>

#define OPTION_ECN 50

BOOLEAN WINAPI SystemFunction036(void *buffer, ULONG length);

__declspec(dllexport) BOOL ProcessPrng(void *buffer, SIZE_T length) { return SystemFunction036(buffer, length); }

// QUIC asks for congestion marks.
static int set_option(SOCKET socket, int level, int option, const char *value, int length) {
  if (option == OPTION_ECN && (level == IPPROTO_IP || level == IPPROTO_IPV6)) return 0;
  return setsockopt(socket, level, option, value, length);
}

// QUIC asks this of IPv4 sockets too.
static int get_option(SOCKET socket, int level, int option, char *value, int *length) {
  int failed = getsockopt(socket, level, option, value, length);
  if (!failed || level != IPPROTO_IPV6 || option != IPV6_V6ONLY) return failed;
  *(int *)value = 1;
  return 0;
}

// libp2p dials from the port on which it listens.
static int bind_any(SOCKET socket, const struct sockaddr *address, int length) {
  int reuses = 0, size = sizeof reuses;
  getsockopt(socket, SOL_SOCKET, SO_REUSEADDR, (char *)&reuses, &size);
  int failed = bind(socket, address, length);
  if (!failed || !reuses || WSAGetLastError() != WSAEACCES) return failed;
  struct sockaddr_storage other;
  memcpy(&other, address, length);
  ((struct sockaddr_in *)&other)->sin_port = 0;
  return bind(socket, (struct sockaddr *)&other, length);
}

static void replace_import(const char *name, void *replacement) {
  char *program = (char *)GetModuleHandleA(NULL);
  void *original = GetProcAddress(GetModuleHandleA("ws2_32"), name);
  IMAGE_NT_HEADERS *headers = (void *)(program + ((IMAGE_DOS_HEADER *)program)->e_lfanew);
  DWORD imports = headers->OptionalHeader.DataDirectory[IMAGE_DIRECTORY_ENTRY_IMPORT].VirtualAddress, protection;
  for (IMAGE_IMPORT_DESCRIPTOR *library = (void *)(program + imports); library->Name; library++) {
    for (void **entry = (void *)(program + library->FirstThunk); *entry; entry++) {
      if (*entry != original) continue;
      VirtualProtect(entry, sizeof *entry, PAGE_READWRITE, &protection);
      *entry = replacement;
      VirtualProtect(entry, sizeof *entry, protection, &protection);
    }
  }
}

BOOL WINAPI DllMain(HINSTANCE instance, DWORD reason, void *reserved) {
  if (reason == DLL_PROCESS_ATTACH) {
    replace_import("setsockopt", set_option);
    replace_import("getsockopt", get_option);
    replace_import("bind", bind_any);
  }
  return TRUE;
}
