/*
** The standard libraries that Coterie leaves out (see README.md). The Rust
** bindings refer to these symbols, but Coterie never opens the libraries.
*/

#define lomitted_c
#define LUA_LIB

#include "lua.h"

#include "lauxlib.h"
#include "lualib.h"


static int omitted (lua_State *L) {
  return luaL_error(L, "library is not part of this build");
}

LUALIB_API int luaopen_debug (lua_State *L) { return omitted(L); }
LUALIB_API int luaopen_io (lua_State *L) { return omitted(L); }
LUALIB_API int luaopen_os (lua_State *L) { return omitted(L); }
LUALIB_API int luaopen_package (lua_State *L) { return omitted(L); }
